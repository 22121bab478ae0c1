"""A report measures the cost of the runs' own goal, also if that is no accuracy."""

import pytest

from fedlocal import read_runs
from fedlocal.report.command import main
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.tabular.csv_files import tabulate_target_costs
from fedlocal.report.webpage.page import build_cost_tables
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import run_folder
from tests.support.report.tables import read_numbers

# By accuracy the second method is ahead, and by perplexity the first.
RUNS = {
    "fedavg": ((0.1, 0.2, 0.3), (20.0, 7.5, 7.0)),
    "diloco": ((0.5, 0.6, 0.7), (12.0, 9.0, 8.5)),
}


def sweep(folder, *goal):
    for name, (accuracies, perplexities) in RUNS.items():
        given = "goal.metric=test_perplexity", "goal.target=8", *goal, f"name={name}"
        columns = {"test_perplexity": perplexities}
        run_folder(folder / name, *given, accuracies=accuracies, columns=columns)
    return read_runs([folder])


def rounds_of(report):
    return dict(
        zip(
            read_numbers(report, "target")["name"],
            read_numbers(report, "target")["rounds"],
            strict=True,
        )
    )


@pytest.mark.parametrize(
    ("mode", "rounds"),
    [("auto", {"fedavg": 2, "diloco": None}), ("max", {"fedavg": 1, "diloco": 1})],
)
def test_the_goal_of_the_runs_is_the_target(tmp_path, mode, rounds):
    report = build_report(sweep(tmp_path, f"goal.mode={mode}"), ReportOptions())
    assert report.target.value == 8 and rounds_of(report) == rounds
    rows = tabulate_target_costs(report.groups, report.target)
    assert {row["target metric"] for row in rows} == {"test_perplexity"}
    assert build_cost_tables(report)["rounds"].results[0].heading == "rounds to test perplexity 8"


def test_a_given_target_is_an_accuracy(tmp_path):
    report = build_report(sweep(tmp_path), ReportOptions(target=0.6))
    assert rounds_of(report) == {"fedavg": None, "diloco": 2}


@pytest.mark.extended
@pytest.mark.usefixtures("no_drawing")
def test_the_column_of_a_paper_names_the_metric(tmp_path):
    sweep(tmp_path / "runs")
    main([str(tmp_path / "runs"), "--columns", "rounds", "--table", str(tmp_path / "t.md")])
    table = (tmp_path / "t.md").read_text()
    assert "perplexity 8" in table and "0 of 1" in table
