"""Sweeps: their jobs, folders, tuning and launchers."""
