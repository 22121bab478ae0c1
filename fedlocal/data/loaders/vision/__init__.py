"""Loaders of image datasets."""
