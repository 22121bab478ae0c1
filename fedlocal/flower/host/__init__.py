"""Flower's programs on one machine: their apps, folders, processes and logs."""
