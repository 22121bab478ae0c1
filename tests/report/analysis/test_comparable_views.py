"""Heat maps, curves and the page's cost table compare the same runs as the tables do."""

from math import isnan

import pytest
from matplotlib import colormaps
from matplotlib.colors import to_hex

from fedlocal.report import write
from fedlocal.report.figures import heat_maps as drawing
from fedlocal.report.figures.drawing import render_figure
from fedlocal.report.figures.heat_maps import build_heat_maps
from fedlocal.report.figures.layout import FigureOptions, lay_out_plot, style_plot
from fedlocal.report.figures.plots import build_metric_plot
from fedlocal.report.webpage.page import (
    build_cost_tables,
    build_curve_section,
    build_page_heat_maps,
)
from tests.support.report.folders import method_folder, run_folder
from tests.support.report.tables import bold, cells, report

# Method a reaches the target first, and ends best.
ACCURACIES = {"a": (0.5, 0.8, 0.9), "b": (0.5, 0.6, 0.8), "c": (0.5, 0.6, 0.85)}
BRIGHTEST = to_hex(colormaps["viridis"](1.0))


def sweep(folder, methods, given=lambda method, period: [], config=lambda method: {}):
    """Return the report on some methods, each with H=1 and H=5."""
    for method, period in ((method, period) for method in methods for period in (1, 5)):
        options = {"config": config(method), "accuracies": ACCURACIES[method]}
        method_folder(folder, method, f"H={period}", *given(method, period), **options)
    return report(folder, target=0.8)


def maps(found):
    """Return the values of each heat map by its title."""
    return {
        one.title: [[None if isnan(x) else x for x in row] for row in one.values]
        for one in build_heat_maps(found.groups, found.heat_map_keys, found.metric).maps
    }


def cheapest(found):
    """Return the methods that reach the target in a bold number of rounds."""
    table = build_cost_tables(found)["rounds"]
    head, *rows = cells(table)
    at = head.index("method")
    return {rows[row][at] for row, column in bold(table) if head[column] == "rounds to 0.8"}


def list_lines(found):
    return build_curve_section(found)["legend"]


def lines_over_periods(found):
    curves = build_metric_plot(found.displayed_groups, "test_accuracy", "H").curves
    return [(curve.settings, curve.series.x, curve.series.mean) for curve in curves]


def test_an_extended_schedule_is_kept_apart(tmp_path):
    planned = {"a": 2, "b": 3}
    found = sweep(tmp_path, "ab", config=lambda m: {"rounds": 3, "rate": {"rounds": planned[m]}})
    assert maps(found) == {
        "scheduled_for = 2 rounds": [[0.9, 0.9], [None, None]],
        "default": [[None, None], [0.8, 0.8]],
    }
    marked = ["scheduled_for = 2 rounds" in line["name"] for line in list_lines(found)]
    assert marked == [True, True, False, False] and cheapest(found) == set()
    assert [one["scheduled_for"] for one, *_ in lines_over_periods(found)] == ["2 rounds", ""]


@pytest.mark.extended
def test_given_schedules_are_kept_apart_unless_they_are_compared(tmp_path):
    found = sweep(tmp_path, "ab", lambda method, _: [f"rate.shift={2 if method == 'a' else 3}"])
    assert [*maps(found)] == ["shift = 2", "shift = 3"] and cheapest(found) == set()
    assert [line["name"][-9:] for line in list_lines(found)] == 2 * ["shift = 2"] + 2 * [
        "shift = 3"
    ]
    compared = report(tmp_path, target=0.8, compared=["strategy", "rate.shift"])
    assert cheapest(compared) == {"a"}


def test_a_line_over_a_setting_does_not_join_different_schedules(tmp_path):
    found = sweep(tmp_path, "ab", lambda _, period: [f"rate.shift={period}"])
    assert [x for _, x, _ in lines_over_periods(found)] == [[1], [5], [1], [5]]


@pytest.mark.extended
@pytest.mark.parametrize("is_tuned_by_period", [False, True])
def test_methods_with_their_own_learning_rates_are_compared(tmp_path, is_tuned_by_period):
    def rate(method, period):
        return [f"lr={'.abc'.index(method) * (period if is_tuned_by_period else 1)}"]

    found = sweep(tmp_path, "abc", rate)
    assert found.heat_map_keys == ("strategy", "H") and cheapest(found) == {"a"}
    assert maps(found) == {"each with its own lr": [[0.9, 0.9], [0.8, 0.8], [0.85, 0.85]]}
    lines = lines_over_periods(found)
    assert [(x, y) for _, x, y in lines] == [([1, 5], [end, end]) for end in (0.9, 0.8, 0.85)]
    assert all(("lr" in settings) != is_tuned_by_period for settings, *_ in lines)
    note = build_metric_plot(found.displayed_groups, "test_accuracy", "H").note
    assert ("each point with its own lr" in note) == is_tuned_by_period
    assert len({(line["color"], line["dash"]) for line in list_lines(found)}) == 6


def test_a_grid_of_learning_rates_stays_a_dimension(tmp_path):
    for method, rate in ((method, rate) for method in "ab" for rate in (1, 2)):
        method_folder(tmp_path, method, f"lr={rate}", accuracies=ACCURACIES[method])
    found = report(tmp_path)
    assert found.heat_map_keys == ("strategy", "lr") and maps(found) == {
        "": [[0.9, 0.9], [0.8, 0.8]]
    }


@pytest.mark.extended
@pytest.mark.parametrize(("metric", "best"), [("test_perplexity", 10), ("test_r2", 40)])
def test_the_best_cell_of_a_heat_map_is_the_brightest(tmp_path, monkeypatch, metric, best):
    for value, (clients, period) in zip((20, 10, 40, 30), ("21", "25", "41", "45"), strict=True):
        given = {"accuracies": (0.5,), "columns": {metric: (value,)}}
        run_folder(tmp_path / str(value), f"K={clients}", f"H={period}", **given)
    found, figures = report(tmp_path, metric=metric), []
    table = build_page_heat_maps(found)[0].maps[0].table
    assert [float(x.text) for row in table.rows for x in row if BRIGHTEST in x.colors] == [best]
    monkeypatch.setattr(write, "draw_training_curves", lambda *_: None)
    monkeypatch.setattr(drawing, "save_png", lambda figure, path: figures.append(figure))
    write.write_report(found, tmp_path)
    plot = figures[0].axes[0]
    assert to_hex(plot.images[0].to_rgba(best)) == BRIGHTEST
    assert {float(text.get_text()): text.get_color() for text in plot.texts}[best] == "black"


@pytest.mark.extended
def test_runs_without_the_key_are_horizontal_lines(tmp_path):
    method_folder(tmp_path, "a", accuracies=(0.9,))
    for mu, accuracy in ((0.01, 0.7), (1, 0.8)):
        method_folder(tmp_path, "b", f"strategy.mu={mu}", accuracies=(accuracy,))
    plot = build_metric_plot(report(tmp_path).displayed_groups, "test_accuracy", "strategy.mu")
    (panel,) = render_figure(lay_out_plot(plot, style_plot(plot, FigureOptions())), 7).axes
    assert [[*line.get_ydata()] for line in panel.get_lines()] == [[0.7, 0.8], [0.9, 0.9]]
    assert panel.get_ylim()[1] > 0.9 and "runs without mu" in plot.note
