"""Checks of a user's model and loss before the first round, by trial calls on a few examples."""
