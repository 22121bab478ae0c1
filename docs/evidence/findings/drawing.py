"""Figures of the experiments."""

from pathlib import Path

import numpy as np
import pandas as pd
from crossed import draw_crossed
from experiment import Experiment
from findings import EXPERIMENTS
from result_table import ABSENT, HERE, TO_TARGET, chosen, last_points, settings_of
from tuning import draw_ranking

from fedlocal.report.analysis.metrics import AXES, COSTS, Series
from fedlocal.report.figures.drawing import draw_panels
from fedlocal.report.figures.layout import Curve, FigureOptions, Plot
from fedlocal.report.figures.plots import join_points_into_curves
from fedlocal.report.names import get_metric_label


def figures(name: str) -> dict[str, Path]:
    """Return the file of each figure by its metric."""
    experiment, folder = EXPERIMENTS[name], HERE / "figures"
    first = {experiment.y: folder / f"{name}.svg"}
    if not experiment.also:
        return first
    return first | {experiment.also: folder / f"{name}_{experiment.also}.svg"}


def split_across(
    experiment: Experiment, results: pd.DataFrame
) -> tuple[pd.DataFrame, list[str], list[str]]:
    """Return the ends of the runs, the settings of the rows, and those of the columns."""
    rows = [key for key in settings_of(results) if key not in experiment.across]
    return last_points(results), rows, [*experiment.across]


def label_of(x: str) -> str:
    """Return the label of an axis, which may be a setting."""
    return AXES[x].label if x in AXES else x


def draw(name: str, results: pd.DataFrame) -> None:
    """Draw the figures of an experiment from all its results."""
    experiment = EXPERIMENTS[name]
    if experiment.x != experiment.tuned:
        results = chosen(name, results)
    for metric, file in figures(name).items():
        if experiment.draw:
            experiment.draw(results, file)
        elif experiment.ranks:
            draw_ranking(results, metric, experiment.x, file)
        elif experiment.across:
            draw_crossed(*split_across(experiment, results), metric, file)
        else:
            draw_curves(results, metric, experiment, file)
    for cost in experiment.against:
        draw_against(results, cost, experiment, HERE / f"figures/{name}_{cost}.svg")


def draw_against(results: pd.DataFrame, cost: str, experiment: Experiment, file: Path) -> None:
    """Draw y over a cost, of which the results have a curve over the same axis."""
    keys, curves = settings_of(results), []
    for settings, rows in results.groupby(keys, sort=False):
        shown, spent = (rows[rows.metric == metric] for metric in (experiment.y, cost))
        x = np.interp(shown.x, [0, *spent.x], [0, *spent["mean"]]).tolist()
        curve = Series(x, shown["mean"].tolist(), shown.deviation.tolist())
        curves.append(Curve(dict(zip(keys, settings, strict=True)), curve))
    plot = Plot(curves, COSTS[cost], get_metric_label(experiment.y), is_loss=True)
    draw_panels(plot, file, FigureOptions([experiment.panel] if experiment.panel else []))


def draw_curves(results: pd.DataFrame, metric: str, experiment: Experiment, file: Path) -> None:
    """Draw a metric over an axis or over a setting."""
    x = experiment.x
    keys = settings_of(results)
    shown = results[results.metric == metric].replace(ABSENT, "")
    if x in AXES:
        curves = [
            Curve(
                dict(zip(keys, settings, strict=True)),
                Series(*(rows[column].tolist() for column in ("x", "mean", "deviation"))),
            )
            for settings, rows in shown.groupby(keys, sort=False)
        ]
    else:
        points = [
            (dict(row[keys]), float(row[x]), row["mean"], row.deviation)
            for _, row in shown.iterrows()
        ]
        curves = join_points_into_curves(points, x)
    plot = Plot(
        curves,
        label_of(x),
        get_metric_label(metric),
        x not in AXES,
        is_loss="loss" in metric,
        is_share="accuracy" in metric,
    )
    if metric in TO_TARGET and shown["mean"].isna().any():
        plot = plot._replace(note="no point where a run missed its target")
    draw_panels(plot, file, FigureOptions([experiment.panel] if experiment.panel else []))
