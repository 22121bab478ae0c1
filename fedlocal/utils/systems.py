"""Differences between operating systems."""

from platform import system


def is_windows() -> bool:
    """Return whether the system is Windows, which cannot replace or delete a file that is open."""
    return system() == "Windows"
