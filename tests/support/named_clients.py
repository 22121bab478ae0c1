"""Stored runs whose data name their clients."""

import json
import shutil

import pytest

from tests.released.stored import ENDS
from tests.released.stored_named_clients import write_sites
from tests.support.released import find_stored


@pytest.fixture
def ends(here):
    """Copy the stored folders, and return the end of an uninterrupted run of each seed."""
    shutil.copytree(find_stored("5e9bdec/named_clients"), here, dirs_exist_ok=True)
    write_sites(here / "sites.npz")
    return [
        end | {key: pytest.approx(end[key], rel=1e-10) for key in ENDS}
        for end in json.loads((here / "ends.json").read_text())
    ]
