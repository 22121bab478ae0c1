"""Locate the user's cache."""

import os
from pathlib import Path


def find_cache_folder() -> Path:
    """Return fedlocal's folder in the user's cache, which need not exist."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "fedlocal"
