"""The record of a run: its settings, data, layers and code, by name."""
