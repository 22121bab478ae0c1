"""The formats, sizes and serialization of a run's messages."""
