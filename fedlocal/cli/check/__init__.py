"""`fedlocal-check`: correctness, reproducibility and speed of an installation on its device."""
