"""Compose and check the settings of a run with Hydra. Nothing here builds a run."""
