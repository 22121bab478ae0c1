"""Trials of a user's model and loss before the first round."""
