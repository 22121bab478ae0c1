"""Curves of the page as plotly reads them."""

from base64 import b64decode

import numpy as np
import pytest

from fedlocal.report.runs import read_runs
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.webpage import page_curves
from fedlocal.report.webpage.page_curves import build_curve_charts
from tests.support.report.folders import run_folder


def numbers(trace, key):
    return np.frombuffer(b64decode(trace[key]["bdata"]), "<f4").tolist()


def test_mean_and_band_of_a_loss_on_a_logarithmic_axis(tmp_path, monkeypatch):
    for seed, last in enumerate((0.99, 0.71)):
        run_folder(tmp_path / str(seed), f"seed={seed}", accuracies=(0.1, 0.2, 0.5, 0.6, last))
    monkeypatch.setattr(page_curves, "MAX_POINTS", 3)
    charts = {chart.name: chart for chart in build_curve_charts(group_runs(read_runs([tmp_path])))}
    chart = charts["train loss against megabytes (up + down)"]
    band, line = chart.data
    assert chart.layout["yaxis"]["type"] == "log" and "to 3 evenly" in chart.caption
    assert numbers(line, "x") == pytest.approx([0.008, 0.024, 0.04])
    assert numbers(line, "y") == pytest.approx([0.9, 0.5, 0.15])
    # 0.15 - 0.198 has no place on the axis.
    assert numbers(band, "y") == pytest.approx([0.9, 0.5, 0.348, 0.015, 0.5, 0.9], abs=1e-3)
    assert charts["test accuracy against rounds"].layout["yaxis"]["type"] == "linear"
