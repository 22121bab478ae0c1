"""Reading of files: from bytes to a frame of numbers and clean text."""
