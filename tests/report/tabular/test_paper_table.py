import csv
import json
import re
import runpy
from itertools import product

import pytest

from fedlocal.report.command import main as report
from fedlocal.report.names import DEFAULT_NAMES, read_strategy_display_names
from fedlocal.report.tabular.columns import build_setting_columns
from tests.support.paths import ROOT
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, cells, method_folder, run_folder
from tests.support.report.tables import read_bold, read_texts
from tests.support.strategies_in_conf import FILES

pytestmark = pytest.mark.usefixtures("no_drawing")
# The findings' tables are ranked and marked by the same code as a report's.
MEANS_TABLE = runpy.run_path(str(ROOT / "docs/evidence/findings/means_table.py"))
build_table_from_means = MEANS_TABLE["build_table_from_means"]


@pytest.fixture
def sweep(tmp_path):
    for period, accuracies in ((1, (0.5, 0.6)), (10, (0.701, 0.799))):
        for seed, best in enumerate(accuracies):
            name = tmp_path / f"{period}/{seed}"
            run_folder(name, f"H={period}", "K=4", f"seed={seed}", accuracies=(0.1, best))
    return tmp_path


def table(folder, *options):
    report([str(folder), "--table", str(folder / "t.md"), *options])
    return cells(folder / "t.md")


@pytest.mark.extended
def test_a_table_has_the_settings_that_vary_and_the_best_in_bold(sweep):
    head, *rows = table(sweep, "--columns", "test_accuracy,uplink_bytes")
    assert "± is the standard deviation over 2 seeds." in (sweep / "t.md").read_text()
    assert head == ["H", "test accuracy", "kB up"]
    # Equal bytes have no best one.
    assert rows == [["1", "0.55 ± 0.07", "8"], ["10", "**0.75 ± 0.07**", "8"]]
    file = sweep / "table.tex"
    report([str(sweep), "--table", str(file), "--columns", "test_accuracy"])
    assert r"10 & \textbf{0.75 $\pm$ 0.07} \\" in file.read_text()


@pytest.mark.extended
def test_a_setting_may_have_a_column_for_each_value(sweep):
    run_folder(sweep / "more", "H=10", "K=9", "seed=0", accuracies=(0.1, 0.9))
    head, *rows = table(sweep, "--across", "K")
    assert head == ["H", "K = 4", "K = 9"]
    assert rows == [["1", "0.55 ± 0.07", "-"], ["10", "**0.75 ± 0.07**", "0.90 ‖"]]


@pytest.mark.extended
def test_a_column_for_each_value_names_what_has_diverged(tmp_path):
    for steps, clients, accuracies in ((1, 2, (0.5, 0.6)), (1, 4, (0.5, 0.7)), (2, 4, (0.9,))):
        place = tmp_path / f"{steps}/{clients}"
        run_folder(place, f"H={steps}", f"K={clients}", accuracies=accuracies)
    amended(tmp_path / "2/4", divergence="lr")
    head, *rows = table(tmp_path, "--columns", "test_accuracy,uplink_bytes", "--across", "K")
    assert head[2:4] == ["test accuracy, K = 4", "kB up, K = 2"]
    assert rows == [["1", "0.6", "**0.7**", "4", "8"], ["2", "-", "diverged", "-", "4 ¶"]]


@pytest.mark.extended
def test_each_condition_has_one_bold_mean_and_daggers_for_possible_ties(tmp_path):
    results = {
        "vrl_sgd": (0.90, 0.91, 0.92),
        # Surely worse than the best, and better than the next, which may be as good.
        "local_sgd": (0.889, 0.90, 0.911),
        "mine": (0.80, 0.95, 0.88),
        "fedavg": (0.70, 0.71, 0.73),
    }
    for (method, values), alpha, steps in product(results.items(), (0.1, 1), (5, 20)):
        for seed, value in enumerate(values):
            given = f"partition.alpha={alpha}", f"H={steps}", f"seed={seed}"
            method_folder(tmp_path, method, *given, accuracies=(value - alpha / 10,))
    head, *rows = table(tmp_path, "--across", "H,partition.alpha", "--label", "mine=Ours")
    assert head[:3] == ["method", "H = 5, alpha = 0.1", "H = 5, alpha = 1"] and len(head) == 5
    assert [row[0] for row in rows] == ["VRL-SGD", "Local SGD", "Ours", "FedAvg"]
    assert [{"**" in cell for cell in row[1:]} for row in rows] == [{True}] + [{False}] * 3
    assert [sum("†" in cell for cell in row) for row in rows] == [0, 0, 4, 0]
    assert "†: not significantly worse" in (tmp_path / "t.md").read_text()
    assert all(
        re.fullmatch(r"\**0\.\d\d ± 0\.\d\d[* †]*", cell) for row in rows for cell in row[1:]
    )
    # With a column for each method, the best of each row.
    _, *rows = table(tmp_path, "--across", "strategy")
    assert [["**" in cell for cell in row[2:]] for row in rows] == [[True] + [False] * 3] * 4


def test_moments_alone_give_daggers_by_welchs_interval():
    rows = [{"strategy": name} for name in "abcd"]
    values = [(0.9044, 0.0073), (0.8986, 0.0035), (0.8963, 0.0112), (0.88, 0.01)]
    for seeds, tied in ((1, []), (3, [1, 2]), (99, [])):
        table = build_table_from_means(rows, {"test_accuracy": [(*one, seeds) for one in values]})
        assert read_bold(table)["test accuracy"].tolist() == [True, False, False, False]
        assert [
            at for at, text in enumerate(read_texts(table)["test accuracy"]) if "†" in text
        ] == tied


@pytest.mark.extended
def test_the_cost_of_a_target_is_no_mean_of_the_lucky(tmp_path):
    curves = {"a": [(0.5, 0.9), (0.9, 0.9)], "b": [(0.9, 0.9), (0.5, 0.5)], "c": [(0.5, 0.5)] * 2}
    for method, seeds in curves.items():
        for seed, accuracies in enumerate(seeds):
            method_folder(tmp_path, method, f"seed={seed}", accuracies=accuracies)
    assert table(tmp_path, "--target", "0.85", "--columns", "rounds,bytes,seconds") == [
        ["method", "rounds to 0.85", "kB to 0.85", "simulated seconds to 0.85"],
        ["a", "**1.5 ± 0.7**", "**12 ± 6**", "**0.3 ± 0.1**"],
        ["b", *["1 of 2"] * 3],
        ["c", *["0 of 2"] * 3],
    ]


@pytest.mark.parametrize(("label", "words"), [("H", "NAME=TEXT"), ("test_acuracy=A", "did you")])
def test_a_label_of_nothing_is_refused(sweep, capsys, label, words):
    with pytest.raises(SystemExit):
        table(sweep, "--label", label)
    assert words in capsys.readouterr().err


def test_every_method_has_its_spelling():
    assert {*read_strategy_display_names()} == {*FILES} - {"own"}


@pytest.mark.extended
def test_the_best_values_of_a_run_are_in_its_summary(sweep):
    for path in sweep.rglob("summary.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"best_test_accuracy": 0.875}))
    file = sweep / "table.md"
    report([str(sweep), "--table", str(file), "--columns", "best_test_accuracy"])
    assert "best test accuracy |" in file.read_text() and "0.875" in file.read_text()
    given = ["--figure", str(sweep / "a.svg"), "--x", "H", "--y", "best_test_accuracy"]
    report([str(sweep), *given])
    assert ">best test accuracy<" in (sweep / "a.svg").read_text()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("file", "column", "words"),
    [("t.docx", "test_accuracy", "ending in .md or .tex"), ("t.md", "accuracy", "must be among")],
)
def test_another_file_or_metric_is_refused(sweep, file, column, words, capsys):
    with pytest.raises(SystemExit):
        report([str(sweep), "--table", str(sweep / file), "--columns", column])
    assert words in capsys.readouterr().err


@pytest.mark.parametrize(
    ("metric", "best"),
    [
        ("train_loss", 0),
        ("test_mae", 0),
        # That of clients that are all equally bad is the smallest.
        ("client_accuracy_std", None),
        ("test_r2", 1),
        ("drift", None),
    ],
)
def test_the_best_value_depends_on_the_metric(metric, best):
    table = build_table_from_means([{"H": "1"}, {"H": "2"}], {metric: [(1.0, 0.1), (2.0, 0.1)]})
    assert read_bold(table).iloc[:, 1].tolist() == [row == best for row in (0, 1)]


def test_a_value_that_is_missing_is_never_the_best():
    table = build_table_from_means(
        [{"H": "1"}, {"H": "2"}], {"train_loss": [(float("nan"), 0.0), (2.0, 0.1)]}
    )
    assert read_texts(table)["train loss"].tolist() == ["-", "2.0 ± 0.1"]
    # A single value has none to be better than.
    assert not read_bold(table)["train loss"].any()


def test_a_run_that_the_guard_ended_has_no_result_and_no_best_cost(tmp_path):
    for steps, accuracies in ((1, (0.5, 0.6, 0.7)), (2, (0.5, 0.6)), (3, (0.9,))):
        run_folder(tmp_path / f"{steps}", f"H={steps}", accuracies=accuracies)
    amended(tmp_path / "3", divergence="lr")
    rows = [row[:3] for row in table(tmp_path)[1:]]
    assert rows == [["1", "**0.7**", "12"], ["2", "0.6", "**8**"], ["3", "diverged", "4 ¶"]]
    for name, column, values in (
        ("summary", "test_accuracy", ["0.7", "0.6", "nan"]),
        ("groups", "train_loss", ["0.3", "0.4", "nan"]),
        ("target", "reached", ["1", "0", "0"]),
    ):
        with (tmp_path / f"{name}.csv").open(newline="") as file:
            found = [f"{float(row[column]):.3g}" for row in csv.DictReader(file)]
        assert found == values, name


def test_a_variant_of_fedopt_has_its_own_name():
    rows = [
        {"strategy": s, "strategy.optimiser": o} for s, o in (("fedavg", ""), ("fedopt", "yogi"))
    ]
    (column,) = build_setting_columns(rows, [*rows[0]], DEFAULT_NAMES)
    assert [*map(str, column.cells)] == ["FedAvg", "FedYogi"]


def test_a_key_that_varies_through_a_file_can_give_the_columns(tmp_path):
    for size, steps in (("few", 6), ("many", 3)):
        run_folder(tmp_path / size, f"size={size}", config={"H": steps})
    report([str(tmp_path), "--across", "H", "--table", str(tmp_path / "t.md")])
    assert cells(tmp_path / "t.md")[0] == ["size", "H = 6", "H = 3"]
