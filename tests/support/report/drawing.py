"""Reports without their PNG files, for tests that inspect none of them."""

import pytest

from fedlocal.jobs import run_files
from fedlocal.report import write


def skip_drawing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the PNG files empty; drawing them takes most of a small report's time."""
    monkeypatch.setattr(run_files, "draw_training_curves", lambda groups, path, *_: path.touch())
    monkeypatch.setattr(write, "draw_training_curves", lambda groups, path, *_: path.touch())
    monkeypatch.setattr(write, "draw_heat_maps", lambda maps, path: path.touch())
    monkeypatch.setattr(write, "draw_plot", lambda plot, path, options: path.touch())


@pytest.fixture
def no_drawing(monkeypatch):
    """Apply `skip_drawing` to a test."""
    skip_drawing(monkeypatch)
