"""Public datasets for the tests, in the folder that FEDLOCAL_TEST_DATA names."""

import os
from pathlib import Path

import pytest

VARIABLE = "FEDLOCAL_TEST_DATA"
# Resolved at the import, because tests change the working directory.
FOLDER = Path(os.environ[VARIABLE]).expanduser().resolve() if os.environ.get(VARIABLE) else None


def find_real_data(name: str) -> Path:
    """Return the path of a dataset in the folder, or skip the test if the dataset is missing."""
    if FOLDER is not None and not FOLDER.is_dir():
        pytest.fail(f"{VARIABLE} names {FOLDER}, which is not a folder", pytrace=False)
    if FOLDER is None or not (FOLDER / name).exists():
        pytest.skip(f"needs {name} in the folder that {VARIABLE} names")
    return FOLDER / name
