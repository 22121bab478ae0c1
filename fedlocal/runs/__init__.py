"""The life cycle of a run: its start or resume, its loop and callbacks, and its result."""
