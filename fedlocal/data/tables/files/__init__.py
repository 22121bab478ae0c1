"""How a file holds its table: from bytes to a frame of numbers and clean text."""
