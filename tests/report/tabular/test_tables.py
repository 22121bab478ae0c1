import csv
import re

import pandas as pd
import pytest

from fedlocal import read_runs
from fedlocal.report.command import main as report
from fedlocal.report.figures.heat_maps import choose_heat_map_metric
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.show import print_metrics_table, show_rounds
from fedlocal.report.tabular.csv_files import (
    compute_column_statistics,
    tabulate_runs,
)
from fedlocal.report.tabular.results import build_group_table
from fedlocal.report.tabular.table import Column, Table, to_latex, to_markdown
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import run_folder
from tests.support.report.tables import read_texts


def tabulate(columns):
    return Table([], [Column.from_texts(*one) for one in columns.items()])


def read_groups(folder):
    return read_texts(
        build_group_table(build_report(read_runs([folder]), ReportOptions()))
    ).to_dict("records")


@pytest.mark.extended
@pytest.mark.usefixtures("no_drawing")
def test_groups_have_means_deviations_and_their_seeds(tmp_path):
    for seed, best in ((0, 0.8), (1, 0.9)):
        run_folder(tmp_path / f"two/{seed}", "K=2", f"seed={seed}", accuracies=(0.1, best))
    run_folder(tmp_path / "one", "K=3", "seed=7")
    report([str(tmp_path), "--out", str(tmp_path / "out")])
    with (tmp_path / "out/groups.csv").open(newline="") as file:
        one, two = csv.DictReader(file)
    assert [two[key] for key in ("K", "n", "seeds")] == ["2", "2", "0 1"]
    assert float(two["test_accuracy"]) == pytest.approx(0.85)
    assert two["test_accuracy_std"] == "0.0707107"
    assert [one[key] for key in ("K", "n", "seeds", "test_accuracy_std")] == ["3", "1", "7", ""]
    read = (tmp_path / "out/groups.md").read_text()
    assert " 0.85 ± 0.07 |" in read and "std" not in read
    # Bytes are the same with every seed, and are whole numbers.
    assert "kB up" in read and " 4 |" in read
    assert [two[key] for key in ("uplink_bytes", "uplink_bytes_std")] == ["4000", "0"]
    with (tmp_path / "out/summary.csv").open(newline="") as file:
        assert [row["run"] for row in csv.DictReader(file)] == ["one", "two/0", "two/1"]


@pytest.mark.extended
def test_a_seed_that_diverged_leaves_no_mean(tmp_path):
    run_folder(tmp_path / "0", accuracies=(0.1, float("nan")))
    run_folder(tmp_path / "1", "seed=1")
    (row,) = read_groups(tmp_path)
    assert row["test accuracy"] == "diverged" and row["last round"] == "2.5 ± 0.7 ¶"
    report([str(tmp_path), "--out", str(tmp_path / "out")])
    with (tmp_path / "out/groups.csv").open(newline="") as file:
        (row,) = csv.DictReader(file)
    assert row["test_accuracy"] == row["test_accuracy_std"] == "nan" and row["round"] == "2.5"


def test_metrics_that_were_cut_are_refused(tmp_path):
    path = run_folder(tmp_path / "0") / "metrics.csv"
    whole = path.read_text()
    lines = whole.splitlines()
    # At the end of a round, within a number of bytes, and all rounds.
    for text, end in (
        ("\n".join(lines[:-1]), "round 2"),
        (whole[: whole.rindex("12000") + 3], "downlink_bytes 120"),
        (lines[0], "round None"),
    ):
        path.write_text(text)
        with pytest.raises(ValueError, match=f"metrics.csv ends with {end}, and summary.json"):
            read_runs([tmp_path])


def test_a_mean_over_a_missing_value_is_missing():
    assert compute_column_statistics({"x": [1.0, None], "y": []}) == dict.fromkeys(
        ("x", "x_std", "y", "y_std")
    )
    assert compute_column_statistics({"x": [2, 4]}) == {"x": 3, "x_std": 1.41421}
    assert compute_column_statistics({"x": [2.5]}) == {"x": 2.5, "x_std": None}


def test_a_setting_whose_name_ends_as_a_deviation_stays(tmp_path):
    for number, std in enumerate((0.1, 0.2)):
        run_folder(tmp_path / str(number), f"model.init_std={std}")
    assert [row["init_std"] for row in read_groups(tmp_path)] == ["0.1", "0.2"]


def test_the_clients_loss_stands_where_nobody_could_evaluate_a_model(tmp_path, capsys):
    for seed in (0, 1):
        run_folder(
            tmp_path / f"away/{seed}", f"seed={seed}", accuracies=(None, None),
            columns={"local_loss": (1.0, 0.5)},
        )  # fmt: skip
    runs = read_runs([tmp_path])
    assert [row["local_loss"] for row in tabulate_runs(runs)] == [0.5, 0.5]
    (row,) = read_groups(tmp_path)
    assert row["clients' loss during local training"] == "0.5" and "train loss" not in row
    assert choose_heat_map_metric(group_runs(runs)) == "local_loss"
    show_rounds(runs[0].history)
    head, first, last = capsys.readouterr().out.splitlines()
    assert "local loss" in head and "train loss" not in head
    assert first.split()[:3] == ["1", "10", "1"] and last.split()[:3] == ["2", "20", "0.5"]
    # One run with an evaluation, and the table is that of evaluations.
    run_folder(tmp_path / "here", "K=3")
    runs = read_runs([tmp_path])
    assert "local_loss" not in tabulate_runs(runs)[0]
    assert choose_heat_map_metric(group_runs(runs)) == "test_accuracy"


def test_a_narrow_terminal_shows_all_columns_in_several_tables(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "80")
    rows = [
        {"run": f"some/{number}", "H": number, "strategy": "a long name" + "," * number}
        | {"train_loss": 0.1234, "test_accuracy": 0.5678, "uplink_bytes": 123456}
        | {"downlink_bytes": 234567, "sim_seconds": 0.3456, "wall_seconds": 0.789}
        for number in (1, 2)
    ]
    print_metrics_table(rows, ["run", "H", "strategy"])
    text = re.sub("\x1b\\[[0-9]*m", "", capsys.readouterr().out)
    tables = text.splitlines()
    assert max(map(len, tables)) <= 80 and "…" not in text
    cells = ("0.1234", "0.5678", "123.5 kB", "234.6 kB", "0.3456", "0.789")
    assert [text.count(cell) for cell in cells] == [2] * 6
    assert [line.split() for line in tables[-3:]] == [
        ["run", "simulated", "s", "wall", "s"],
        ["some/1", "0.3456", "0.789"],
        ["some/2", "0.3456", "0.789"],
    ]


def test_latex_has_booktabs_rules():
    table = [
        {"hidden": "[4]", "a_b": "50%", "n": "2", "loss": "0.1"},
        {"hidden": "*", "a_b": "", "n": "10", "loss": ""},
    ]
    lines = to_latex(tabulate(pd.DataFrame(table))).splitlines()
    assert lines[1:4] == [
        r"\begin{tabular}{llrr}",
        r"\toprule",
        r"hidden & a\_b & n & loss \\",
    ]
    assert lines[4] == r"\midrule" and lines[-2:] == [r"\bottomrule", r"\end{tabular}"]
    # A bracket or a star after \\ would be its argument.
    assert lines[5].startswith("{[}4{]} & ") and lines[6] == r"{*} &  & 10 &  \\"
    assert lines[5].split(" & ")[1:] == [r"50\%", "2", r"0.1 \\"]


def test_latex_sets_a_deviation_with_its_sign():
    text = to_latex(tabulate({"loss": ["0.5 ± 0.1", "nan ± nan", ""]}))
    assert r"0.5 $\pm$ 0.1 \\" in text and r"\begin{tabular}{r}" in text


def test_markdown_aligns_numbers_and_escapes_its_rule():
    table = tabulate({"note": ["a|b", "c"], "loss": ["0.5 ± 0.1", ""]})
    assert to_markdown(table).splitlines() == [
        "| note   |      loss |",
        "|:-------|----------:|",
        r"| a\|b   | 0.5 ± 0.1 |",
        "| c      |           |",
    ]
