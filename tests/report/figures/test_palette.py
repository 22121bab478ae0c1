"""A method keeps its color, the user's own stands out, and a divergence is marked."""

import pytest
from matplotlib.figure import Figure

from fedlocal import read_runs
from fedlocal.report.command import main as report
from fedlocal.report.figures.drawing import render_figure
from fedlocal.report.figures.layout import COLORS, FigureOptions, lay_out_plot, style_plot
from fedlocal.report.figures.plots import build_metric_plot
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.webpage.page import build_curve_section
from tests.support.report.folders import amended, method_folder

pytestmark = pytest.mark.extended


@pytest.fixture
def draw(tmp_path, monkeypatch):
    drawn = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
    monkeypatch.setattr("fedlocal.report.write.write_report", lambda *_: None)

    def call(*options):
        report([str(tmp_path), "--figure", str(tmp_path / "f.pdf"), *options])
        return drawn[-1].axes[0]

    return call


def list_styles(plot):
    return [(one.get_color(), one.get_linestyle(), one.get_linewidth()) for one in plot.get_lines()]


def test_a_method_keeps_its_style_under_only(tmp_path, draw):
    for method in ("mine.Mine", "fedavg", "vrl_sgd", "scaffold"):
        target = method if "." in method else f"strategies.{method}"
        for steps in (1, 2):
            method_folder(tmp_path, method, f"H={steps}", config={"strategy": {"_target_": target}})
    styles = list_styles(draw())
    assert [color for color, _, _ in styles[::2]] == [COLORS[at] for at in (2, 0, 1, 3)]
    assert styles[0][2] > styles[2][2] == styles[4][2]
    assert list_styles(draw("--only", "strategy=scaffold")) == styles[6:]
    two = draw("--only", "strategy=vrl_sgd", "--only", "strategy=scaffold", "--only", "H=1")
    assert list_styles(two) == styles[4::2]


def test_a_diverged_curve_has_a_cross_and_does_not_stretch_the_axis(tmp_path, draw, capsys):
    method_folder(tmp_path, "fedavg")
    losses = {"train_loss": (0.4, 50.0, 1e9)}
    amended(method_folder(tmp_path, "vrl_sgd", columns=losses), divergence="lr")
    plot = draw()
    assert plot.get_ylim()[1] < 1 and "cross: a run diverged" in capsys.readouterr().err
    assert plot.collections[-1].get_offsets().tolist() == [[20, 0.5]]
    charts = build_curve_section(build_report(read_runs([tmp_path]), ReportOptions()))["charts"]
    chart = next(one for one in charts if "train loss" in one.name)
    low, high = chart.layout["yaxis"]["range"]
    assert chart.layout["yaxis"]["type"] == "linear" and low < 0.1 < 0.5 < high < 1
    assert chart.data[-1]["marker"]["symbol"] == "x"


def test_a_diverged_value_of_a_setting_is_named_and_does_not_stretch_the_axis(tmp_path):
    for lr, last in ((0.1, 0.9), (0.2, 0.8), (1e6, float("nan"))):
        method_folder(tmp_path, "fedavg", f"lr={lr}", accuracies=(0.5, last))
    plot = build_metric_plot(
        build_report(read_runs([tmp_path]), ReportOptions()).groups, "train_loss", "lr"
    )
    layout = lay_out_plot(plot, style_plot(plot, FigureOptions()))
    assert layout.list_caption() == ["diverged: lr = 1000000"]
    assert render_figure(layout, 7).axes[0].get_xlim()[1] < 0.3
