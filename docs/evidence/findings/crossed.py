"""Figures with a panel for each value of some settings."""

from pathlib import Path
from typing import Any

import pandas as pd

from fedlocal.report.names import get_metric_label


def draw_crossed(
    ends: pd.DataFrame, rows: list[str], columns: list[str], metric: str, path: Path
) -> None:
    """Draw a metric at the end of the runs, with its deviation over the seeds.

    Args:
        ends: The last row of each setting and metric.
        rows: Setting on the vertical axis, and one that tells the marks of a row apart.
        columns: Setting with a row of panels for each value, and one with a column of them.
        metric: Shown metric.
        path: File that ends in .svg.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    shown, (axis, kind), (down, along) = ends[ends.metric == metric], rows, columns
    lines, places = list(shown[down].unique()), list(shown[along].unique())
    figure = Figure(figsize=(7, 0.6 + 1.5 * len(lines)), layout="constrained")
    grid: Any = figure.subplots(len(lines), len(places), squeeze=False, sharex=True, sharey=True)
    names = list(shown[axis].unique())[::-1]
    for (line, place), part in shown.groupby(columns, sort=False):
        plot = grid[lines.index(line), places.index(place)]
        for shift, (value, marks) in enumerate(part.groupby(kind, sort=False)):
            at = [names.index(name) - 0.25 * shift for name in marks[axis]]
            label = f"{kind}={value}"
            plot.errorbar(marks["mean"], at, xerr=marks.deviation, fmt=".", capsize=2, label=label)
        plot.set_title(f"{line}, {along}={place}", fontsize="small")
        plot.set_yticks(range(len(names)), names)
        plot.tick_params(labelsize="small")
        plot.grid(alpha=0.3)
    for plot in grid[-1]:
        plot.set_xlabel(get_metric_label(metric))
    figure.legend(*grid[0, 0].get_legend_handles_labels(), loc="outside lower center", ncols=2)
    # The same results give the same file.
    with rc_context({"svg.hashsalt": "fedlocal", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})
