"""The figure target.png: the target's metric against seconds."""

from typing import TYPE_CHECKING

from fedlocal.report.analysis.run_clocks import compute_download_seconds
from fedlocal.report.analysis.series import collect_metric_display_names
from fedlocal.report.analysis.target import get_target_metric
from fedlocal.report.answer.ranking import rank_configurations
from fedlocal.report.figures.lines import MAX_PANELS
from fedlocal.report.figures.panels import render_figure
from fedlocal.report.figures.sweep_plots import build_metric_plot
from fedlocal.report.report import Report
from fedlocal.report.runs import FinishedRun

if TYPE_CHECKING:
    from matplotlib.figure import Figure

TARGET_FIGURE = "target.png"
WIDTH_INCHES = 9.5


def render_target_figure(report: Report) -> Figure | None:
    """Draw the curves and the target, with a panel for each condition; None without curves."""
    assert report.target is not None
    metric = get_target_metric(report.target, report.groups)
    if metric not in collect_metric_display_names(report.groups):
        return None
    names = report.figure_options.names
    groups = [
        one._replace(runs=(*map(_add_download, one.runs),)) for one in report.displayed_groups
    ]
    plot = build_metric_plot(groups, metric, "seconds", names)
    note = f"horizontal line: the target of {names.format_metric_value(metric, report.target)}"
    ranking = rank_configurations(report)
    panels = ranking.keys.conditions if len(ranking.conditions) <= MAX_PANELS else ()
    figure = render_figure(
        plot._replace(note="; ".join(filter(None, [note, plot.note]))),
        report.figure_options._replace(panels=panels, width=WIDTH_INCHES),
    )
    level = report.target * names.get_display_factor(metric)
    for panel in figure.axes:
        panel.axhline(level, color="black", linewidth=0.8)
        # The range of a loss is fixed, and may end above a target that no run reached.
        low, high = panel.get_ylim()
        panel.set_ylim(min(low, level - 0.02 * abs(level)), max(high, level + 0.02 * abs(level)))
    return figure


def _add_download(run: FinishedRun) -> FinishedRun:
    """Return a run whose times include the download of its copies, as those of the ranking do."""
    if not (seconds := compute_download_seconds(run)) or run.summary["sim_seconds"] is None:
        return run
    return run._replace(
        history=[x | {"sim_seconds": x["sim_seconds"] + seconds} for x in run.history]
    )
