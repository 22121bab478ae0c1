"""Read and write files safely, and name and lock those of a run folder."""
