"""Loaders of datasets, each named after its value of `dataset=`, and their shared checks."""
