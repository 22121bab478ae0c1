"""Examples that stay on disk, and are read when a batch needs them."""
