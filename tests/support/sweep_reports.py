"""A fixture for tests that run sweeps and read only the folders of their jobs."""

import pytest

from fedlocal.report.sweep import SweepReport


@pytest.fixture
def no_sweep_report(monkeypatch):
    """Skip the report at the end of a sweep in this process: a fifth of a short sweep's time."""
    monkeypatch.setattr(SweepReport, "on_multirun_end", lambda self, config, **_: None)
