"""Reproducible random numbers inside a user's model, such as dropout masks."""
