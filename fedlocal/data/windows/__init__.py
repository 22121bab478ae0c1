"""Windows of memory-mapped token files, which are read when a batch needs them."""
