"""Sites with rules."""

import sys

import pytest

from tests.support.flower.ruled_lab import RuledLab


@pytest.fixture
def lab(tmp_path, monkeypatch):
    # Loading an app extends the path.
    monkeypatch.setattr(sys, "path", [*sys.path])
    return RuledLab(tmp_path)
