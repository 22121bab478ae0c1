"""The figure clients.png: the distribution of accuracy over the clients."""

import io
from math import ceil
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from fedlocal.report.figures.lines import (
    COLOR_COUNT,
    DEFAULT_FIGURE_OPTIONS,
    FigureOptions,
    add_legend,
    choose_line_style,
    save_png,
)
from fedlocal.report.overrides import describe_prevailing_settings
from fedlocal.report.runs import Group
from fedlocal.rounds.score_columns import FILE_UNITS_SUFFIX
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.reading import read_text, wrap_parse_errors
from fedlocal.utils.run_layout import CLIENT_SCORES

# The first of these columns with any value is drawn, both before and after any fine-tuning.
PLOTTED_METRICS = ("accuracy", "loss")
TUNED_PREFIX = "tuned_"
WORST_DECILE = 0.1


def has_client_scores(groups: list[Group]) -> bool:
    """Return whether any run in the groups has a file of per-client metrics (clients.csv)."""
    return any((run.folder / CLIENT_SCORES).exists() for group in groups for run in group.runs)


def draw_client_metric_cdf(
    groups: list[Group], path: Path, options: FigureOptions = DEFAULT_FIGURE_OPTIONS
) -> None:
    """Save a PNG with the cumulative distribution of the clients' test accuracy, error or loss.

    Each group of runs gets a curve: the fraction of clients whose result is no better than x. The
    clients of all seeds are pooled. A dotted line marks the worst tenth.
    """
    from matplotlib.figure import Figure

    names = options.names
    colors = options.palette.choose_colors([group.settings for group in groups])
    groups = names.relabel_groups(groups)
    color_by_label = dict(zip((group.label for group in groups), colors, strict=True))
    tables = [(group, _read_group_client_metrics(group)) for group in groups]
    tables = [(group, table) for group, table in tables if len(table)]
    available = (
        name
        for name in PLOTTED_METRICS
        if any(len(_get_defined_values(t, name)) for _, t in tables)
    )
    # An error in the file's units is plotted only if all runs have it.
    errors = (
        name
        for _, table in tables[:1]
        for name in map(str, table)
        if name.endswith(FILE_UNITS_SUFFIX)
        and all(
            len(_get_defined_values(one, name)) == len(_get_defined_values(one, "loss"))
            for _, one in tables
        )
    )
    column = next(errors, None) or next(available, PLOTTED_METRICS[0])
    figure = Figure(figsize=(6.0, 4.0), layout="constrained")
    plot: Any = figure.subplots()
    # A group's fine-tuned line has the same color and a different dash pattern.
    tuned_offset = COLOR_COUNT * ceil((max(colors) + 1) / COLOR_COUNT)
    lines: dict[str, Any] = {}
    for group, table in tables:
        kinds = {
            column: (group.label, 0),
            TUNED_PREFIX + column: (f"{group.label}, fine-tuned", tuned_offset),
        }
        for name, (label, style_offset) in kinds.items():
            values = names.get_display_factor(column) * _get_defined_values(table, name)
            if len(values):
                curve = compute_ecdf(values, column != "accuracy")
                style = choose_line_style(color_by_label[group.label] + style_offset)
                (lines[label],) = plot.step(*curve, where="post", **style)
    plot.axhline(WORST_DECILE, color="grey", linestyle=":", linewidth=1)
    label = names.add_unit(column, f"{column.replace('_', ' ')} on a client's own test examples")
    plot.set(xlabel=label, ylabel="share of clients")
    if column != "accuracy":
        plot.invert_xaxis()
    plot.grid(alpha=0.3)
    majority_note = describe_prevailing_settings([group.settings for group in groups])
    add_legend(figure, list(lines.values()), list(lines), majority_note)
    save_png(figure, path)


def compute_ecdf(
    values: FloatArray, lower_is_better: bool = False
) -> tuple[FloatArray, FloatArray]:
    """Compute the empirical distribution function of a per-client metric, from worst to best.

    `lower_is_better` is True for a metric such as a loss, whose largest value is the worst.

    Returns:
        The sorted values, and the cumulative fraction of clients at each value.

    >>> compute_ecdf(np.array([0.9, 0.5]))
    (array([0.5, 0.9]), array([0.5, 1. ]))
    """
    ordered = np.sort(values)[::-1] if lower_is_better else np.sort(values)
    return ordered, np.arange(1, len(values) + 1) / len(values)


def _get_defined_values(table: pd.DataFrame, column: str) -> FloatArray:
    """Return the non-NaN values of a column; an empty array if the column is missing."""
    values = np.array(table[column] if column in table else [], dtype=float)
    return values[~np.isnan(values)]


def _read_group_client_metrics(group: Group) -> pd.DataFrame:
    """Return the per-client metrics of all runs of a group, concatenated."""
    files = [run.folder / CLIENT_SCORES for run in group.runs]
    tables = [_read_client_metrics(file) for file in files if file.exists()]
    return pd.concat(tables) if tables else pd.DataFrame()


def _read_client_metrics(file: Path) -> pd.DataFrame:
    """Read the numeric columns of a file of per-client metrics."""
    text = io.StringIO(read_text(file))
    with wrap_parse_errors(file, "a table of numbers"):
        return pd.read_csv(text, usecols=lambda column: column not in ("name", "site"), dtype=float)
