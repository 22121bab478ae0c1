"""Checkpoints, and the fingerprints that tie them to their run."""
