"""A figure with one row for each setting, for results whose lines would cover each other."""

from pathlib import Path

import pandas as pd

from fedlocal.report.figures.drawing import set_scale_and_ticks
from fedlocal.report.figures.layout import COLORS, has_wide_range
from fedlocal.report.names import DEFAULT_NAMES, get_metric_label


def draw_dots(results: pd.DataFrame, path: Path, metric: str, keys: list[str]) -> None:
    """Draw the mean and deviation of a metric for each combination of some settings."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    rows = results[results.metric == metric].sort_values("mean", ascending=False)
    labels = DEFAULT_NAMES.format_labels(rows[keys].replace("-", "").to_dict("records"))
    figure = Figure(figsize=(9, 3), layout="constrained")
    plot = figure.subplots()
    plot.errorbar(rows["mean"], labels, xerr=rows.deviation, fmt="o", color=COLORS[0])
    plot.set(xlabel=get_metric_label(metric))
    set_scale_and_ticks(plot, "x", has_wide_range(rows["mean"].tolist()), inches=5)
    plot.grid(alpha=0.3, which="both")
    # The same results give the same file.
    with rc_context({"svg.hashsalt": "fedlocal", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})
