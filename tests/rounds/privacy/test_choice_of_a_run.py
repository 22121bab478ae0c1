"""What the choice of the best run of a sweep costs."""

from math import inf
from pathlib import Path
from typing import Any

import pytest

from fedlocal import FinishedRun
from fedlocal.report.notes.runs import note_privacy_cost_of_choice
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.runs import create_run
from fedlocal.report.tabular.table import write_table
from fedlocal.report.write import write_report

CLIENT, EXAMPLE = "a client's whole data are added or removed", "an example of a client is added"


def run(epsilon: float | None, seed: int = 0, data: str = "digits", who: str = CLIENT) -> Any:
    report = {"epsilon": epsilon, "delta": 1e-5, "neighbours": who}
    summary = {"seed": seed, "privacy": report, "choices": {"dataset": data}, "train_loss": 0.5}
    places = {"round": 1, "local_steps": 1, "uplink_bytes": 8, "downlink_bytes": 8}
    row = {**places, "sim_seconds": 1.0, "train_loss": 0.5, "epsilon": epsilon}
    return create_run(Path("nowhere"), str(seed), [row], summary | row)


def list_notes(runs):
    return [*note_privacy_cost_of_choice(runs)]


def test_the_choice_costs_the_sum_of_all():
    (line,) = list_notes([run(2.5, 0), run(3.25, 1), run(1.0, 2)])
    assert "of these 3 private runs" in line
    assert line.endswith("an epsilon of 6.75 with delta=3e-05")
    (line,) = list_notes([run(2.5, 0), run(inf, 1)])
    assert "an epsilon of inf" in line


def test_what_does_not_compare_does_not_add_up():
    assert not list_notes([run(2.5), run(3.25, data="mnist"), run(1.0, who=EXAMPLE), run(None)])
    assert not list_notes([run(2.5), FinishedRun(Path("nowhere"), "", [], {})])


@pytest.mark.extended
def test_the_line_stands_under_the_table(tmp_path):
    report = build_report([run(2.5, 0), run(3.25, 1)], ReportOptions())
    write_report(report, tmp_path)
    table, mark, line = (tmp_path / "summary.md").read_text().strip().split("\n\n")
    assert table.startswith("|") and [mark, line] == report.run_table_notes and "5.75" in line
    assert mark.startswith("not private")


@pytest.mark.parametrize("kind", ["md", "tex"])
def test_a_table_for_a_paper_has_the_line(tmp_path, kind):
    from fedlocal.report.tabular.results import build_paper_tables

    report = build_report([run(2.5, 0), run(3.25, 1)], ReportOptions())
    write_table(build_paper_tables(report, ["epsilon"]).results, tmp_path / f"t.{kind}")
    assert "an epsilon of 5.75" in (tmp_path / f"t.{kind}").read_text()
