"""Tables of the page, read back from their HTML."""

import pytest

from fedlocal.report.tabular.results import build_group_table
from fedlocal.report.webpage.page import build_cost_tables, build_page_heat_maps
from tests.support.report.folders import method_folder, run_folder
from tests.support.report.tables import (
    bold,
    cells,
    report,
)

pytestmark = pytest.mark.extended


def test_the_cheapest_setting_comes_first_and_lower_targets_have_a_column(tmp_path):
    curves = {1: (0.3, 0.7, 0.9), 2: (0.9, 0.9, 0.9), 3: (0.5, 0.5, 0.5), 4: (0.2, 0.5, 0.5)}
    for steps, accuracies in curves.items():
        run_folder(tmp_path / str(steps), f"H={steps}", "rounds=3", accuracies=accuracies)
    # One of two seeds of H=4 reaches 0.9.
    run_folder(tmp_path / "5", "H=4", "rounds=3", "seed=1", accuracies=(0.9, 0.9, 0.9))
    found = build_cost_tables(report(tmp_path))
    # A constant setting of the same name does not hide the rounds.
    assert list(found)[:2] == ["bytes", "rounds"]
    megabytes, rounds, *_ = found.values()
    assert cells(megabytes) == [
        ["H", "kB to 0.5", "kB to 0.9"],
        ["2", "8 ‖", "8 ‖"],
        ["1", "16 ‖", "24 ‖"],
        ["3", "8 ‖", "0 of 1 ‖"],
        ["4", "12 ± 6", "1 of 2"],
    ]
    # Not the mean over some of the seeds.
    assert bold(megabytes) == bold(rounds) == {(0, 1), (2, 1), (0, 2)}
    assert cells(rounds)[4] == ["4", "1.5 ± 0.7", "1 of 2"]
    given = build_cost_tables(report(tmp_path, target=0.95))
    assert [row[-1] for row in cells(given["bytes"])][::4] == ["bytes to 0.95", "0 of 2"]


def test_personal_models_are_named_by_their_own_accuracy(tmp_path):
    for number, config in enumerate(({}, {"model": {"personal": ["head"]}})):
        columns = {"client_accuracy_mean": (0.5, 0.6, 0.7)}
        run_folder(tmp_path / str(number), f"H={number + 1}", columns=columns, config=config)
    assert report(tmp_path).target.metric == "client_accuracy_mean"


def test_results_have_units_and_a_heat_map_its_colours(tmp_path):
    grid = [(2, 5, 0.7), (3, 5, 0.9), (3, 6, float("nan"))]
    for number, (clients, steps, accuracy) in enumerate(grid):
        run_folder(
            tmp_path / str(number), f"K={clients}", f"H={steps}", accuracies=(0.5, 0.6, accuracy)
        )
    found = report(tmp_path)
    heads, first, *_ = cells(build_group_table(found))
    row = dict(zip(heads, first, strict=True))
    assert (row["K"], row["kB up"], row["kB down"]) == ("2", "6", "6")
    ((title, table, _),) = build_page_heat_maps(found)[0].maps
    assert title == "" and [bool(cell.colors) for cell in table.rows[1]] == [False, True, False]
    assert cells(table) == [["K ↓  H →", "5", "6"], ["2", "0.700", ""], ["3", "0.900", "diverged"]]


def test_rivals_are_adjacent_and_ranked(tmp_path):
    results = {("a", 4): (0.9, 0.8), ("a", 8): (0.1, 0.2), ("b", 4): (0.5, 0.7)}
    for (method, clients), values in (results | {("b", 8): (0.8, 0.902)}).items():
        for seed, value in enumerate(values):
            method_folder(tmp_path, method, f"K={clients}", f"seed={seed}", accuracies=(value,))
    found = report(tmp_path)
    table = build_group_table(found)
    heads, *rows = cells(table)
    column = heads.index("test accuracy")
    assert [[*row[:2], row[column]] for row in rows] == [
        ["4", "a", "0.85 ± 0.07"],
        ["4", "b", "0.60 ± 0.14 †"],
        ["8", "a", "0.15 ± 0.07"],
        ["8", "b", "0.85 ± 0.07"],
    ]
    assert {row for row, at in bold(table) if at == column} == {0, 3}


def test_a_cost_that_may_be_as_low_has_a_dagger(tmp_path):
    for method, seed, first in (("a", 0, 0.9), ("a", 1, 0.9), ("b", 0, 0.9), ("b", 1, 0.1)):
        method_folder(tmp_path, method, f"seed={seed}", accuracies=(first, 0.9))
    table = build_cost_tables(report(tmp_path))["rounds"]
    assert cells(table)[1:] == [["a", "1.0 ± 0.0"], ["b", "1.5 ± 0.7 †"]]
    assert bold(table) == {(0, 1)}
