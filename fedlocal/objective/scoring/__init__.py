"""Decide what a run's outputs and targets mean, and read them accordingly."""
