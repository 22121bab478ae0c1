"""Parse table files into data frames of numbers and normalized text."""
