"""The distribution of a metric over the clients."""

import pandas as pd
import pytest

from fedlocal import FinishedRun
from fedlocal.report.figures.drawing import draw_plot
from fedlocal.report.figures.layout import FigureOptions
from fedlocal.report.figures.plots import build_client_plot
from fedlocal.report.selection.groups import Group


def run(folder, **columns) -> FinishedRun:
    folder.mkdir()
    pd.DataFrame(columns).to_csv(folder / "clients.csv", index=False)
    return FinishedRun(folder, folder.name, [], {})


def plot(*runs):
    return build_client_plot([Group(one.label, {"K": one.label}, (one,)) for one in runs])


def test_the_worst_come_first(tmp_path):
    accuracies = plot(run(tmp_path / "a", accuracy=[0.2, 0.1, 0.4], loss=[1, 2, 3]))
    ((_, series, _),) = accuracies.curves
    assert series.x == [0.1, 0.1, 0.2, 0.2, 0.4, 0.4] and not accuracies.is_x_reversed
    assert series.mean == [0, 1 / 3, 1 / 3, 2 / 3, 2 / 3, 1]
    losses = plot(run(tmp_path / "b", accuracy=[None, None], loss=[0.1, 0.2]))
    assert losses.curves[0].series.x == [0.2, 0.2, 0.1, 0.1] and losses.is_x_reversed


@pytest.mark.extended
def test_fine_tuned_models_have_their_own_line(tmp_path):
    one = run(tmp_path / "a", client=[0, 1], name=["A", "B"], accuracy=[0.5, 1.0], loss=[1.0, 0.1])
    tuned = run(tmp_path / "b", client=[0], accuracy=[0.7], loss=[1.0], tuned_accuracy=[0.8])
    found = plot(one, tuned)
    lines = [(curve.settings["models"], curve.series.x[0]) for curve in found.curves]
    assert lines == [("trained", 0.5), ("trained", 0.7), ("fine-tuned", 0.8)]
    draw_plot(found, tmp_path / "clients.png", FigureOptions())
    assert (tmp_path / "clients.png").read_bytes().startswith(b"\x89PNG")
    assert not plot(FinishedRun(tmp_path, "", [], {})).curves
