"""Sites with pinned keys."""

import pytest


@pytest.fixture
def lab(lab):
    lab.pin_keys()
    return lab
