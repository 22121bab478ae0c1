"""Code that keeps the programs and stored data of earlier releases working."""
