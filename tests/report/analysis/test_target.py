import pytest

from fedlocal import read_runs
from fedlocal.report.analysis.results import Target, choose_target_accuracy, find_common_target
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.tabular.csv_files import tabulate_target_costs
from fedlocal.report.webpage.page import build_cost_tables
from tests.support.report.folders import run_folder
from tests.support.report.tables import cells


def groups(folder):
    return group_runs(read_runs([folder]))


def rows(folder, target):
    return tabulate_target_costs(groups(folder), Target("test_accuracy", target))


def test_costs_are_means_over_all_seeds_or_none(tmp_path):
    run_folder(tmp_path / "0", accuracies=(0.5, 0.9, 0.8))
    run_folder(tmp_path / "1", "seed=1", accuracies=(0.9, 0.5, 0.5))
    run_folder(tmp_path / "2", "seed=2", accuracies=(0.5, 0.5, 0.899))
    (row,) = rows(tmp_path, 0.9)
    assert (row["n"], row["reached"]) == (3, 2) and row["rounds"] is None
    (row,) = rows(tmp_path, 0.85)
    assert (row["rounds"], row["local_steps"], row["bytes"]) == (2, 20, 16000)
    assert row["seconds"] == pytest.approx(0.4032)
    assert row["rounds_std"] == pytest.approx(1)


def test_a_setting_with_the_name_of_a_cost_is_kept(tmp_path):
    for number, rounds in enumerate((3, 5)):
        run_folder(tmp_path / str(number), f"rounds={rounds}")
    found = [(row["given rounds"], row["rounds"]) for row in rows(tmp_path, 0.8)]
    assert found == [("3", 2), ("5", 2)]


def test_never_reached_is_no_number(tmp_path):
    run_folder(tmp_path / "0", accuracies=(0.5, float("nan"), 0.6))
    (row,) = rows(tmp_path, 0.7)
    assert row["reached"] == 0
    assert {row[key] for key in ("rounds", "bytes", "seconds", "rounds_std")} == {None}


def test_rounds_without_an_evaluation_do_not_count(tmp_path):
    run_folder(tmp_path / "0", accuracies=(0.5, None, 0.9))
    (row,) = rows(tmp_path, 0.6)
    assert row["rounds"] == 3


def test_the_automatic_target_is_reached_by_half_of_the_groups(tmp_path):
    for number, best in enumerate((0.999, 0.876, 0.61, 0.4)):
        run_folder(tmp_path / str(number), f"K={number + 1}", accuracies=(0.1, best, 0.2))
    # A group reaches what all of its seeds reach.
    run_folder(tmp_path / "4", "K=1", "seed=1", accuracies=(0.99,))
    assert choose_target_accuracy(groups(tmp_path)).value == 0.87
    assert [row["reached"] for row in rows(tmp_path, 0.87)] == [2, 1, 0, 0]


def test_a_target_below_a_percent_is_not_rounded_to_nothing(tmp_path):
    run_folder(tmp_path / "0", accuracies=(0.004,))
    assert choose_target_accuracy(groups(tmp_path)).value == 0.004


@pytest.mark.extended
def test_the_goal_that_all_runs_share_is_the_target(tmp_path):
    def goal(target, metric="test_accuracy"):
        return {"goal": {"metric": metric, "target": target}}

    # Both ended at their goal.
    for number, best in enumerate((0.68, 0.65)):
        run_folder(tmp_path / f"{number}", f"H={number + 1}", accuracies=(best,), config=goal(0.6))
    found = build_report(read_runs([tmp_path]), ReportOptions())
    assert found.target.value == 0.6 and [*map(found.target.count_hits, found.groups)] == [1, 1]
    assert build_report(found.runs, ReportOptions(target=0.66)).target.value == 0.66
    for name, config in (("2", goal(0.5)), ("3", goal(0.6, "test_loss")), ("4", goal(None))):
        run_folder(tmp_path / name, f"H={name}", accuracies=(0.6,), config=config)
        other = read_runs([tmp_path / name])
        assert find_common_target(group_runs([*found.runs, *other])) is None
    assert find_common_target(group_runs(other)) is None


def test_an_accuracy_that_was_not_measured_is_not_one_that_was_not_reached(tmp_path):
    for number, accuracy in enumerate((0.9, 0.5, None)):
        run_folder(tmp_path / f"{number}", f"H={number + 1}", accuracies=(accuracy,))
    assert [row["reached"] for row in rows(tmp_path, 0.9)] == [1, 0, None]
    costs = build_cost_tables(build_report(read_runs([tmp_path]), ReportOptions(target=0.9)))
    assert [row[-1] for row in cells(costs["rounds"])[1:]] == ["1", "0 of 1", "-"]


def test_without_a_test_set_there_is_none(tmp_path):
    run_folder(tmp_path / "0", accuracies=(None, None))
    assert choose_target_accuracy(groups(tmp_path)) is None
