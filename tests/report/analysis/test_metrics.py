import pytest

from fedlocal import read_runs
from fedlocal.report.analysis.metrics import AXES, compute_learning_curve, list_logged_metrics
from fedlocal.report.analysis.results import Measure, Results
from fedlocal.report.command import main
from fedlocal.report.figures.plots import draw_training_curves
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.tabular.csv_files import tabulate_groups
from tests.support.report.folders import run_folder


def groups(folder):
    return group_runs(read_runs([folder]))


def test_mean_and_sample_deviation_where_all_seeds_have_a_value(tmp_path):
    run_folder(tmp_path / "0", accuracies=(0.1, None, 0.5, 0.9))
    run_folder(tmp_path / "1", "seed=1", accuracies=(0.3, 0.4, None, 0.5))
    (group,) = groups(tmp_path)
    one = compute_learning_curve(group, "test_accuracy", AXES["rounds"])
    assert one.x == [1, 4]
    assert one.mean == pytest.approx([0.2, 0.7])
    assert one.deviation == pytest.approx([0.2 / 2**0.5, 0.4 / 2**0.5])


@pytest.mark.parametrize(
    ("axis", "places"),
    [
        ("rounds", [1, 2, 3]),
        ("local_steps", [10, 20, 30]),
        ("bytes", [0.008, 0.016, 0.024]),
        ("seconds", [0.2016, 0.4032, 0.6048]),
    ],
)
def test_the_four_axes(tmp_path, axis, places):
    run_folder(tmp_path / "0")
    one = compute_learning_curve(groups(tmp_path)[0], "train_loss", AXES[axis])
    assert one.x == pytest.approx(places)
    assert one.mean == pytest.approx([0.5, 0.2, 0.1])
    assert one.deviation == []


def test_positions_are_averaged_too(tmp_path):
    run_folder(tmp_path / "0")
    run_folder(tmp_path / "1", "seed=1")
    metrics = tmp_path / "1/metrics.csv"
    # As if a trigger had sent less.
    metrics.write_text(metrics.read_text().replace(",4000,4000,", ",2000,4000,"))
    one = compute_learning_curve(groups(tmp_path)[0], "test_accuracy", AXES["bytes"])
    assert one.x == pytest.approx([0.007, 0.016, 0.024])


def test_a_mean_ends_where_a_seed_diverges(tmp_path):
    nan = float("nan")
    run_folder(tmp_path / "0", accuracies=(0.1, nan))
    run_folder(tmp_path / "1", "seed=1")
    one = compute_learning_curve(groups(tmp_path)[0], "test_accuracy", AXES["rounds"])
    assert one.mean[0] == pytest.approx(0.3) and one.mean[1] != one.mean[1]


@pytest.mark.extended
def test_seeds_without_a_common_round_have_no_curve(tmp_path):
    run_folder(tmp_path / "0", accuracies=(0.1, None))
    run_folder(tmp_path / "1", "seed=1", accuracies=(None, 0.2))
    curve = compute_learning_curve(groups(tmp_path)[0], "test_accuracy", AXES["rounds"])
    assert curve.x == curve.mean == curve.deviation == []
    draw_training_curves(groups(tmp_path), tmp_path / "curves.png")


def test_usual_metrics_come_first_and_axes_are_none(tmp_path):
    run_folder(tmp_path / "0")
    assert list(list_logged_metrics(groups(tmp_path))) == [
        "test_accuracy",
        "train_loss",
        "test_loss",
    ]


@pytest.mark.extended
def test_the_legend_says_which_lines_are_not_seen(tmp_path, monkeypatch):
    from matplotlib.figure import Figure

    drawn = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
    nan = float("nan")
    for clients, losses in ((2, (2.0, 1.0)), (3, (nan, nan)), (4, (1e20, 1e28)), (5, (2.0, 1e28))):
        columns = {"train_loss": losses}
        run_folder(tmp_path / str(clients), f"K={clients}", accuracies=(0.5, 0.6), columns=columns)
    draw_training_curves(groups(tmp_path), tmp_path / "curves.png")
    names = [text.get_text() for text in drawn[0].legends[0].get_texts()]
    assert names == ["K = 2", "K = 3 (diverged)", "K = 4 (diverged)", "K = 5"]
    assert drawn[0].axes[0].get_ylim()[1] < 2.1


@pytest.mark.extended
def test_labels_are_inside_the_picture(tmp_path, monkeypatch):
    from matplotlib.figure import Figure

    drawn = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
    for at, losses in enumerate([(1e28, 1e20), (1e-5, 2e-5), (1.0, 1e28)]):
        run_folder(tmp_path / str(at), accuracies=(0.5, 0.5001), columns={"train_loss": losses})
        draw_training_curves(groups(tmp_path / str(at)), tmp_path / "curves.png")
        drawn[-1].draw_without_rendering()
        assert all(plot.yaxis.label.get_window_extent().x0 > 0 for plot in drawn[-1].axes[::4])


@pytest.mark.extended
def test_the_picture_has_four_axes_and_the_bands_of_several_seeds(tmp_path, monkeypatch):
    from matplotlib.figure import Figure

    drawn = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
    for number, (clients, seed) in enumerate([(2, 0), (2, 1), (3, 0)]):
        run_folder(tmp_path / str(number), f"K={clients}", f"seed={seed}")
    draw_training_curves(groups(tmp_path), tmp_path / "curves.png")
    (figure,) = drawn
    assert len(figure.axes) == 8
    assert [plot.get_xlabel() for plot in figure.axes[4:]] == [axis.label for axis in AXES.values()]
    assert [plot.get_ylabel() for plot in figure.axes[::4]] == ["train loss", "test accuracy"]
    # The others of a row, or column, have the same scale.
    assert {plot.get_ylim() for plot in figure.axes[4:]} == {figure.axes[4].get_ylim()}
    assert all(figure.axes[i].get_xlim() == figure.axes[i + 4].get_xlim() for i in range(4))
    assert all(len(plot.lines) == len(plot.collections) == 2 for plot in figure.axes)
    (legend,) = figure.legends
    assert [text.get_text() for text in legend.get_texts()] == ["K = 2", "K = 3"]
    assert "1 to 2 seeds; bands: ± one standard deviation" in legend.get_title().get_text()


@pytest.mark.smoke
def test_a_run_that_ended_early_keeps_its_last_value(tmp_path, monkeypatch, capsys):
    from matplotlib.figure import Figure

    run_folder(tmp_path / "0", accuracies=(0.2, 0.4, 0.6, 0.7, 0.9))
    run_folder(tmp_path / "1", "seed=1", accuracies=(0.4, 0.6))
    run_folder(tmp_path / "2", "seed=2", accuracies=(0.3, None, 0.3))
    (group,) = groups(tmp_path)
    one = compute_learning_curve(group, "test_accuracy", AXES["rounds"])
    assert one.x == [1, 3, 4, 5]
    assert one.mean == pytest.approx([0.3, 0.5, 1.6 / 3, 0.6])
    # The curve ends at the means of the tables.
    (row,) = tabulate_groups([group])
    assert row["test_accuracy"] == pytest.approx(one.mean[-1])
    assert row["test_accuracy_std"] == pytest.approx(one.deviation[-1], abs=1e-6)
    assert Results([group]).summarize(Measure("test_accuracy"))[0][:2] == pytest.approx(
        (one.mean[-1], one.deviation[-1])
    )
    # A longer run sends 0.008 MB a round.
    sent = compute_learning_curve(group, "test_accuracy", AXES["bytes"]).x
    assert sent == pytest.approx([0.008, 0.024, 0.032, 0.04])
    drawn, note = [], "a run that ended early keeps its last value"
    monkeypatch.setattr(Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
    main([str(tmp_path), "--figure", str(tmp_path / "curve.pdf"), "--y", "test_accuracy"])
    overview, for_paper = sorted(drawn, key=lambda one: not one.legends)
    assert note in overview.legends[0].get_title().get_text().replace("\n", " ")
    assert not for_paper.legends and note in capsys.readouterr().err


def test_positions_move_on_as_those_of_the_longer_runs_do(tmp_path):
    run_folder(tmp_path / "0", "H=10", accuracies=(0.1,) * 4)
    run_folder(tmp_path / "1", "H=10", "seed=1", accuracies=(0.3,) * 2)
    metrics = tmp_path / "1/metrics.csv"
    # As if it had needed fewer steps for a round.
    metrics.write_text(metrics.read_text().replace("1,10,", "1,4,").replace("2,20,", "2,8,"))
    summary = tmp_path / "1/summary.json"
    summary.write_text(summary.read_text().replace('"local_steps": 20', '"local_steps": 8'))
    one = compute_learning_curve(groups(tmp_path)[0], "test_accuracy", AXES["local_steps"])
    assert one.x == pytest.approx([7, 14, 24, 34])
