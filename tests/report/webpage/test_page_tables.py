"""Tables of the page, read back from their HTML."""

import pytest

from fedlocal.report.webpage.page_tables import (
    render_cost_to_target_tables,
    render_group_table,
    render_heat_map_tables,
)
from tests.support.report.folders import method_folder, run_folder
from tests.support.report.html_tables import (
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
    found = render_cost_to_target_tables(report(tmp_path))
    assert (found.accuracy, found.main) == ("test accuracy", "0.9")
    # A constant setting of the same name does not hide the rounds.
    assert list(found.costs)[:2] == ["megabytes (up + down)", "rounds"]
    megabytes, rounds, *_ = found.costs.values()
    assert cells(megabytes) == [
        ["setting", "0.5", "0.9"],
        ["H = 2", "0.008 ‖", "0.008 ‖"],
        ["H = 1", "0.016 ‖", "0.024 ‖"],
        ["H = 3", "0.008 ‖", "-"],
        ["H = 4", "0.012 ± 0.006", "1 of 2"],
    ]
    # Not the mean over some of the seeds.
    assert bold(megabytes) == bold(rounds) == {(0, 1), (2, 1), (0, 2)}
    assert cells(rounds)[4] == ["H = 4", "1.5 ± 0.7", "1 of 2"]
    given = render_cost_to_target_tables(report(tmp_path, target=0.95))
    assert [row[-1] for row in cells(given.costs["rounds"])] == ["0.95", "-", "-", "-", "-"]


def test_personal_models_are_named_by_their_own_accuracy(tmp_path):
    for number, config in enumerate(({}, {"model": {"personal": ["head"]}})):
        columns = {"client_accuracy_mean": (0.5, 0.6, 0.7)}
        run_folder(tmp_path / str(number), f"H={number + 1}", columns=columns, config=config)
    assert render_cost_to_target_tables(report(tmp_path)).accuracy == "accuracy of the clients"


def test_results_have_megabytes_and_a_heat_map_its_colours(tmp_path):
    grid = [(2, 5, 0.7), (3, 5, 0.9), (3, 6, float("nan"))]
    for number, (clients, steps, accuracy) in enumerate(grid):
        run_folder(
            tmp_path / str(number), f"K={clients}", f"H={steps}", accuracies=(0.5, 0.6, accuracy)
        )
    found = report(tmp_path)
    heads, first, *_ = cells(render_group_table(found, ["H"]))
    row = dict(zip(heads, first, strict=True))
    assert "H" not in row and (row["K"], row["MB up"], row["MB down"]) == ("2", "0.006", "0.006")
    ((title, table),) = render_heat_map_tables(found)["test accuracy"]
    assert title == "" and "#000000;\n  color: #f1f1f1;\n}" not in table
    assert cells(table) == [["K ↓  H →", "5", "6"], ["2", "0.700", ""], ["3", "0.900", "diverged"]]


def test_rivals_are_adjacent_and_ranked(tmp_path):
    results = {("a", 4): (0.9, 0.8), ("a", 8): (0.1, 0.2), ("b", 4): (0.5, 0.7)}
    for (method, clients), values in (results | {("b", 8): (0.8, 0.902)}).items():
        for seed, value in enumerate(values):
            method_folder(tmp_path, method, f"K={clients}", f"seed={seed}", accuracies=(value,))
    found = report(tmp_path)
    table = render_group_table(found, [])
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
    table = render_cost_to_target_tables(report(tmp_path)).costs["rounds"]
    assert cells(table)[1:] == [["a", "1.0 ± 0.0"], ["b", "1.5 ± 0.7 †"]]
    assert bold(table) == {(0, 1)}
