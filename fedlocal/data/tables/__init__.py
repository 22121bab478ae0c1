"""Tabular data: read a file into a data frame, and preprocess its rows into examples."""
