"""Curves of the page as plotly reads them."""

from base64 import b64decode

import numpy as np
import pytest

from fedlocal.report.webpage import charts as plotly_charts
from fedlocal.report.webpage.page import build_curve_section
from tests.support.report.folders import run_folder
from tests.support.report.tables import report


def numbers(trace, key):
    return np.frombuffer(b64decode(trace[key]["bdata"]), "<f4").tolist()


def test_mean_and_band_of_a_loss_on_a_logarithmic_axis(tmp_path, monkeypatch):
    for seed, last in enumerate((0.99, 0.85)):
        run_folder(tmp_path / str(seed), f"seed={seed}", accuracies=(0.1, 0.2, 0.5, 0.6, last))
    monkeypatch.setattr(plotly_charts, "MAX_POINTS", 3)
    charts = {chart.name: chart for chart in build_curve_section(report(tmp_path))["charts"]}
    chart = charts["train loss against megabytes (up + down)"]
    band, line = chart.data
    assert chart.layout["yaxis"]["type"] == "log" and "to 3 evenly" in chart.caption
    assert numbers(line, "x") == pytest.approx([0.008, 0.024, 0.04])
    assert numbers(line, "y") == pytest.approx([0.9, 0.5, 0.08])
    # 0.08 - 0.099 has no place on the axis.
    assert numbers(band, "y") == pytest.approx([0.9, 0.5, 0.179, 0.008, 0.5, 0.9], abs=1e-3)
    assert charts["test accuracy against rounds"].layout["yaxis"]["type"] == "linear"
