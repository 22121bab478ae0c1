"""One engine of Flower that runs the jobs of a sweep, one after the other."""
