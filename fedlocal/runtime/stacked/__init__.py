"""Batched sweeps: runs that differ only in hyperparameters train their clients as one batch."""
