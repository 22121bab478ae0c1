"""Composition of the Hydra configuration, and construction of a run from it."""
