"""Figures whose colours, dashes and panels stand for settings."""

from itertools import combinations, product
from math import nan

import pytest
from matplotlib.figure import Figure

from fedlocal import read_runs
from fedlocal.report.analysis.metrics import Series
from fedlocal.report.command import main
from fedlocal.report.figures import drawing
from fedlocal.report.figures.layout import Curve, FigureOptions, Plot, lay_out_plot, style_plot
from fedlocal.report.figures.plots import build_metric_plot, draw_paper_figure
from fedlocal.report.selection.groups import group_runs
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, run_folder

SETTINGS = [
    dict(zip(("H", "strategy", "partition"), one, strict=True))
    for one in product(("5", "20"), ("local_sgd", "vrl_sgd"), ("iid", "label_blocks"))
]


def curve(settings, *ends):
    return Curve(settings, Series(list(range(1, len(ends) + 1)), list(ends), []))


def curves():
    return [curve(settings, 2.0, 1.0 + at) for at, settings in enumerate(SETTINGS)]


def figure_of(drawn, x, y, panel=None, markers=False, width=7.0):
    plot = Plot(drawn, x, y, markers, is_loss="loss" in y, is_share="accuracy" in y)
    return drawing.render_figure(
        lay_out_plot(plot, style_plot(plot, FigureOptions([panel] if panel else []))), width
    )


def draw_panels(drawn, path, x, y):
    drawing.draw_panels(Plot(drawn, x, y), path)


def named_lines(figure):
    """Lines of a figure by their names in the legend."""
    figure.draw_without_rendering()
    (legend,) = figure.legends
    box, page = legend.get_window_extent(), figure.bbox
    assert page.x0 <= box.x0 and box.x1 <= page.x1 and box.y1 < figure.axes[0].bbox.y0
    names = [text.get_text().replace("\n", " ") for text in legend.get_texts()]
    styles = [(line.get_color(), str(line._unscaled_dash_pattern)) for line in legend.get_lines()]
    assert len(set(styles)) == len(styles)
    by_style = dict(zip(styles, names, strict=True))
    return [
        {
            by_style[line.get_color(), str(line._unscaled_dash_pattern)]: line
            for line in plot.get_lines()
        }
        for plot in figure.axes
    ]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("number", "name"),
    [
        (2, "{}"),
        (12, "{}"),
        (12, "WIDE_NAMES_{}"),
        (30, "a name of more than a hundred characters " * 3 + "{}"),
    ],
)
def test_every_line_has_its_own_name(number, name):
    settings = [{"strategy": name.format(at)} for at in range(number)]
    ends = [5 + at for at in range(number)]
    drawn = [curve(one, 4.0, end) for one, end in zip(settings, ends, strict=True)]
    figure = figure_of(drawn, "rounds", "accuracy")
    (found,) = named_lines(figure)
    last = {name: line.get_ydata()[-1] for name, line in found.items()}
    assert last == {one["strategy"]: end for one, end in zip(settings, ends, strict=True)}


def test_lines_that_end_early_are_in_the_legend():
    drawn = [curve({"H": "1"}, 1.0, 2.0, 3.0), curve({"H": "5"}, 1.0, 1.0), curve({"H": "9"}, 1.0)]
    (lines,) = named_lines(figure_of(drawn, "x", "y"))
    # A line of one point is seen by its marker.
    markers = {name: line.get_marker() for name, line in lines.items()}
    assert markers == {"H = 1": "None", "H = 5": "None", "H = 9": "."}


@pytest.mark.extended
def test_a_line_without_values_has_no_name(tmp_path, capsys):
    for steps, accuracy in ((5, 0.5), (10, 0.6), (20, None)):
        run_folder(tmp_path / str(steps), f"H={steps}", columns={"test_accuracy": (accuracy,) * 3})
    main([str(tmp_path), "--figure", str(tmp_path / "f.svg"), "--y", "test_accuracy"])
    text = (tmp_path / "f.svg").read_text()
    assert ">H = 5<" in text and ">H = 10<" in text and ">H = 20<" not in text
    assert (
        "f.svg leaves out the lines without a finite test_accuracy: H=20\n"
        in capsys.readouterr().err
    )


def test_a_diverged_run_does_not_flatten_the_others():
    high = [curve({"H": "5"}, 2.0, 1e28), curve({"H": "9"}, 1e20, 1e28, nan)]
    figure = figure_of([curve({"H": "1"}, 2.0, 1.0), *high], "x", "train loss")
    (plot,), (legend,) = figure.axes, figure.legends
    assert 0.9 < plot.get_ylim()[0] < 1 and 2 < plot.get_ylim()[1] < 2.1
    names = [text.get_text() for text in legend.get_texts()]
    assert names == ["H = 1", "H = 5", "H = 9 (diverged)"]
    # Alone, they are seen.
    assert figure_of(high, "x", "train loss").axes[0].get_ylim()[1] > 1e28
    # Over a setting, each point is a run.
    (plot,) = figure_of([curve({}, 2.0, 1.0, 1e28)], "lr", "train loss", markers=True).axes
    assert plot.get_ylim()[1] < 2.1


@pytest.mark.extended
def test_colours_are_methods_and_dashes_the_rest():
    figure = figure_of(curves(), "x", "y", "partition")
    assert [plot.get_title() for plot in figure.axes] == [
        "partition = iid",
        "partition = label_blocks",
    ]
    (legend,) = figure.legends
    key = dict(
        zip((text.get_text() for text in legend.get_texts()), legend.get_lines(), strict=True)
    )
    assert [*key] == ["Local SGD", "VRL-SGD", "H = 5", "H = 20"]
    # The last one is vrl_sgd with H=20.
    line = figure.axes[1].get_lines()[-1]
    assert line.get_ydata()[-1] == len(SETTINGS) and line.get_color() == key["VRL-SGD"].get_color()
    assert line.get_linestyle() == key["H = 20"].get_linestyle() != key["H = 5"].get_linestyle()
    assert len(figure_of(curves(), "x", "y").axes) == 1
    with pytest.raises(ValueError, match=r"settings that vary \(partition\); got K"):
        figure_of(curves()[:2], "x", "y", "K")


@pytest.mark.extended
@pytest.mark.each_value(keep=["ends0-3.3", "ends1-7.0", "ends3-3.3"])
@pytest.mark.parametrize("width", [3.3, 7.0])
@pytest.mark.parametrize(
    "ends",
    [
        (20000.0, 30000.0),
        (0.003, 0.04),
        pytest.param((10.0, 900.0), marks=pytest.mark.slow),
        (1.0, 1e6),
    ],
)
def test_many_lines_get_panels_whose_ticks_do_not_touch(width, ends):
    keys = "strategy", "H", "partition.alpha"
    rows = [dict(zip(keys, one, strict=True)) for one in product("abcd", "159", "1234")]
    drawn = [
        Curve(row, Series([ends[0] / 2, ends[at % 2]], [ends[1], ends[0] / 9], []))
        for at, row in enumerate(rows)
    ]
    figure = figure_of(drawn, "megabytes, both ways", "train loss", width=width)
    figure.draw_without_rendering()
    assert [len(plot.get_lines()) for plot in figure.axes] == [4] * 12
    assert figure.axes[1].get_title() == "alpha = 1, H = 5"
    boxes = [
        label.get_window_extent()
        for plot in figure.axes
        for axis in (plot.xaxis, plot.yaxis)
        for tick in (*axis.get_major_ticks(), *axis.get_minor_ticks())
        if (label := tick.label1).get_visible() and label.get_text()
        if min(axis.get_view_interval()) <= tick.get_loc() <= max(axis.get_view_interval())
    ]
    assert len(boxes) > 12 and not any(a.overlaps(b) for a, b in combinations(boxes, 2))


@pytest.mark.extended
def test_equal_curves_give_equal_files(tmp_path):
    for name in ("a", "b"):
        draw_panels(curves(), tmp_path / f"{name}.svg", "local steps", "train loss")
    assert (tmp_path / "a.svg").read_bytes() == (tmp_path / "b.svg").read_bytes()


@pytest.mark.parametrize("length, logarithmic", [(20.0, False), (200.0, True)])
def test_lengths_that_are_far_apart_have_a_logarithmic_axis(length, logarithmic):
    found = [Curve({"H": str(end)}, Series([1.0, end], [1.0, 2.0], [])) for end in (10.0, length)]
    assert (figure_of(found, "bytes", "y").axes[0].get_xscale() == "log") == logarithmic


@pytest.mark.extended
def test_other_files(tmp_path):
    for name in ("a.pdf", "a.png"):
        draw_panels(curves()[:1], tmp_path / name, "x", "y")
        assert (tmp_path / name).stat().st_size > 1000
    with pytest.raises(ValueError, match=r"svg, pdf, png, got a\.txt"):
        draw_panels(curves(), tmp_path / "a.txt", "x", "y")


def test_every_value_of_a_setting_is_marked(tmp_path, monkeypatch):
    drawn = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
    for steps in (5, 20):
        run_folder(tmp_path / str(steps), f"H={steps}")
    for axis in ("rounds", "H"):
        draw_paper_figure(group_runs(read_runs([tmp_path])), tmp_path / "f.svg", "train_loss", axis)
    assert [figure.axes[0].get_lines()[0].get_marker() for figure in drawn] == ["o", "."]
    assert [figure.axes[0].get_lines()[0].get_markevery() for figure in drawn] == [(0, 1), None]


@pytest.mark.extended
@pytest.mark.usefixtures("no_drawing")
def test_the_command(tmp_path, capsys):
    folder = tmp_path / "runs"
    for steps in (5, 20):
        run_folder(folder / str(steps), f"H={steps}")
    main([str(folder), "--figure", str(tmp_path / "f.svg"), "--x", "rounds"])
    assert ">rounds<" in (tmp_path / "f.svg").read_text()
    main([str(folder), "--figure", str(tmp_path / "g.svg"), "--x", "H", "--y", "sim_seconds"])
    text = (tmp_path / "g.svg").read_text()
    assert ">H<" in text and ">simulated seconds<" in text
    for option, words in (("--x", "rounds, local_steps"), ("--y", "test_accuracy, train_loss")):
        with pytest.raises(SystemExit):
            main([str(folder), "--figure", str(tmp_path / "f.svg"), option, "charm"])
        assert f"{option} must be one of {words}" in capsys.readouterr().err


@pytest.mark.parametrize(("stop", "steps"), [(True, [nan, 20]), (False, [30, 20])])
def test_a_run_that_missed_its_target_has_no_cost(tmp_path, stop, steps):
    config = {"goal": {"metric": "test_accuracy", "target": 0.9, "stop": stop}}
    run_folder(tmp_path / "0", "K=1", accuracies=(0.5, 0.6, 0.7), config=config)
    run_folder(tmp_path / "1", "K=4", accuracies=(0.5, 0.9), config=config)
    groups = group_runs(read_runs([tmp_path]))
    plot = build_metric_plot(groups, "local_steps", "K")
    assert plot.curves[0].series.mean == pytest.approx(steps, nan_ok=True)
    assert ("missed its target" in plot.note) == stop
    assert build_metric_plot(groups, "test_accuracy", "K").curves[0].series.mean == [
        0.7,
        0.9,
    ]


def test_the_caption_names_lines_that_hide_each_other(tmp_path):
    ends = {"local_sgd": 1.0, "vrl_sgd": 1.1, "adacomm": 1.0 + 1e-7}
    drawn = [curve({"strategy": name}, 2.0, end) for name, end in ends.items()]
    notes = drawing.draw_panels(Plot(drawn, "x", "y"), tmp_path / "a.svg", for_paper=True)
    assert notes == ["lines that coincide: Local SGD and AdaComm"]


def test_a_run_that_ended_far_from_its_budget_has_no_cost(tmp_path):
    budget = {"column": "local_steps", "limit": 30}
    amended(run_folder(tmp_path / "0", "K=1", accuracies=(0.5, 0.6, 0.7)), cost_budget=budget)
    amended(run_folder(tmp_path / "1", "K=4", accuracies=(0.5, 0.9)), cost_budget=budget)
    plot = build_metric_plot(group_runs(read_runs([tmp_path])), "local_steps", "K")
    assert plot.curves[0].series.mean == pytest.approx([30, nan], nan_ok=True)
