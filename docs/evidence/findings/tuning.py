"""Comparison of methods, each at its own best learning rate."""

from math import inf
from pathlib import Path
from typing import Any

import pandas as pd


def at_best(
    results: pd.DataFrame, ends: pd.DataFrame, key: str, metric: str, settings: list[str]
) -> pd.DataFrame:
    """Return the results at the best value of a setting, which becomes a metric of its own.

    That metric is NaN if no value has a score. The metric `at_edge` is 1 where the best value is
    the smallest or largest one that was tried.

    Args:
        results: All rows.
        ends: The last row of each setting and metric.
        key: Setting that is chosen for each combination of the others.
        metric: Metric that chooses it: the highest accuracy, or the least of anything else.
        settings: All settings that vary.
    """
    scores = ends[ends.metric == metric]
    others = [one for one in settings if one != key]
    costs = (-scores["mean"] if "accuracy" in metric else scores["mean"]).fillna(inf)
    scores = scores.assign(cost=costs, value=scores[key].astype(float))
    groups = scores.groupby(others, sort=False)
    best = groups.cost.idxmin()
    least, most = groups.value.transform("min"), groups.value.transform("max")
    value = scores.value.where(scores.cost < inf)
    at_edge = ((value == least) | (value == most)).astype(float)
    values, edges = (
        scores.assign(metric=name, mean=mean, deviation=0.0).loc[best, results.columns]
        for name, mean in ((key, value), ("at_edge", at_edge))
    )
    chosen = results.merge(scores.loc[best, settings], on=settings)
    return pd.concat([chosen, values, edges], ignore_index=True).drop(columns=key)


def draw_ranking(results: pd.DataFrame, metric: str, panel: str, path: Path) -> None:
    """Draw the methods from best to worst, with their standard errors; a panel for each setting."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    shown = results[results.metric == metric]
    panels = list(shown.groupby(panel, sort=False))
    height = 0.6 + 0.17 * shown.strategy.nunique()
    figure = Figure(figsize=(7, height), layout="constrained")
    plots: Any = figure.subplots(1, len(panels), squeeze=False)[0]
    for plot, (value, rows) in zip(plots, panels, strict=True):
        rows = rows.sort_values("mean", kind="stable")
        errors = rows.deviation / rows.seeds**0.5
        plot.errorbar(rows["mean"], rows.strategy, xerr=errors, fmt=".", capsize=2)
        plot.set_title(f"{panel.split('.')[-1]}={value}", fontsize="small")
        plot.set_xlabel(metric.replace("_", " "))
        plot.locator_params(axis="x", nbins=3)
        plot.tick_params(labelsize="small")
        plot.grid(alpha=0.3)
    # The same results give the same file.
    with rc_context({"svg.hashsalt": "fedlocal", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})
