"""Loaders of datasets; a file is named after its value of `dataset=`."""
