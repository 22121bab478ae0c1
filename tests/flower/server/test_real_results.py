"""The report and the log of a run with real arrivals."""

import pytest

from fedlocal.flower.engine.runtime import _print_log_line_if_relevant
from fedlocal.report.analysis.clocks import has_measured_seconds
from fedlocal.report.figures import plots
from fedlocal.report.figures.plots import build_metric_plot
from fedlocal.report.notes.runs import note_update_shares
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.runs import read_run
from fedlocal.report.tabular.results import build_paper_tables
from fedlocal.report.tabular.table import to_markdown
from fedlocal.report.webpage.page import write_html_report
from tests.support.flower.delays import is_update, name_site
from tests.support.report.folders import amended, run_folder

pytestmark = pytest.mark.extended

JOB = "strategy=async_local_sgd K=3 rounds=2"
REAL = "runtime=flower runtime.arrivals=real"


def test_a_report_has_measured_seconds_and_the_shares(lab, monkeypatch):
    lab.share_data("dataset=digits partition=iid")
    lab.carry = lambda one: () if is_update(one) and name_site(lab, one) == "west" else (one,)
    lab.run(JOB, REAL)
    report = build_report([read_run(lab.folder, "6")], ReportOptions())
    write_html_report(report, lab.home / "page.html")
    page = (lab.home / "page.html").read_text(encoding="utf-8")
    for text in (page, to_markdown(build_paper_tables(report).results)):
        assert text.count("measured seconds") and not text.count("simulated seconds")
        assert text.count("run 6: site north sent 50%, site south sent 50%, site west sent 0%")
    plot = build_metric_plot(report.groups, "test_loss", "seconds", report.figure_options.names)
    figures = []
    monkeypatch.setattr(plots, "save_png", lambda figure, path: figures.append(figure))
    plots.draw_training_curves(report.groups, lab.home / "curves.png")
    assert plot.x_label == figures[0].axes[-1].get_xlabel() == "measured seconds"


def test_the_log_of_the_engine_shows_the_shares(lab, capsys):
    lab.run(JOB, REAL)
    for line in capsys.readouterr().out.splitlines():
        _print_log_line_if_relevant("", line)
    assert capsys.readouterr().out.count("sent 2 of 6 updates (33%)") == 3


def test_sites_that_follow_a_stored_order_have_no_shares(tmp_path):
    folder = run_folder(tmp_path / "0", choices={"clock": "arrivals"})
    run = read_run(amended(folder, sites=[{"name": "north"}]), "0")
    assert has_measured_seconds(run)
    assert [*note_update_shares([run])] == []
