"""Benchmarks of a GPU box: rounds on Flower's engine, and the ways to run a sweep."""
