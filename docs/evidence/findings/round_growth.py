"""The fewest rounds that keep the error of synchronous SGD, and their growth with T or K."""

from collections.abc import Mapping
from math import nan
from pathlib import Path

import numpy as np
import pandas as pd
from means_table import build_table_from_means
from seed_values import parse_seeds, summarize_seeds

from fedlocal.report.figures.drawing import set_scale_and_ticks, set_x_ticks_at_values
from fedlocal.report.figures.layout import COLORS
from fedlocal.report.names import DEFAULT_NAMES
from fedlocal.report.tabular.table import to_markdown

# A period keeps the error if that is at most this multiple of the synchronous error.
TOLERANCE = 2
# Other tolerances show how much the exponent depends on this choice.
EXPONENTS = {"exponent": TOLERANCE, "exponent_at_1.5": 1.5, "exponent_at_3": 3}


def find_longest_period(errors: pd.Series, tolerance: float) -> float:
    """Return the H at which the error first passes a multiple of the error of H=1; NaN if never.

    The errors are indexed by increasing H, and interpolated on logarithmic axes.
    """
    ratios = errors / errors[1]
    (above,) = np.nonzero(ratios > tolerance)
    if not len(above):
        return nan
    ends = ratios.iloc[above[0] - 1 : above[0] + 1]
    return np.exp(np.interp(np.log(tolerance), np.log(ends), np.log(ends.index)))


def count_rounds(results: pd.DataFrame, root: str, tolerance: float) -> pd.DataFrame:
    """Return one method's fewest rounds by the square of the setting `root`, and by seed."""
    rounds = {}
    for value, rows in results.groupby(root):
        errors = rows[rows.metric == "error"].astype({"H": int}).set_index("H").sort_index()
        by_seed = errors["values"].apply(parse_seeds)
        (steps,) = rows[rows.metric == "local_steps"]["mean"].unique()
        rounds[int(value) ** 2] = steps / by_seed.apply(find_longest_period, tolerance=tolerance)
    return pd.DataFrame(rounds).T.sort_index()


def fit_exponent(rounds: pd.Series) -> float:
    """Return the least-squares slope of the rounds over their index, on logarithmic axes."""
    centered = np.log(rounds.index) - np.mean(np.log(rounds.index))
    return np.dot(centered, np.log(rounds)) / np.dot(centered, centered)


def derive_growth(results: pd.DataFrame, root: str, bounds: Mapping[str, float]) -> pd.DataFrame:
    """Replace the errors by each method's fewest rounds, their exponents and its bound."""
    rows = []
    for strategy, bound in bounds.items():
        runs = results[(results.strategy == strategy) | (results.H == "1")]
        rounds = count_rounds(runs, root, TOLERANCE)
        points = [("fewest_rounds", size, values) for size, values in rounds.iterrows()]
        points.append(("bound", nan, pd.Series(bound, rounds.columns)))
        for metric, tolerance in EXPONENTS.items():
            points.append((metric, nan, count_rounds(runs, root, tolerance).apply(fit_exponent)))
        rows += [
            {"strategy": strategy, "metric": metric, "x": x, **summarize_seeds(values)}
            for metric, x, values in points
        ]
    return pd.DataFrame(rows)


def tabulate_exponents(ends: pd.DataFrame) -> str:
    """Return a table of each method's exponent at each tolerance."""
    settings = ends[["strategy"]].drop_duplicates().to_dict("records")
    exponents = {
        metric: list(ends[ends.metric == metric][["mean", "deviation"]].itertuples(index=False))
        for metric in EXPONENTS
    }
    return to_markdown(build_table_from_means(settings, exponents))


def draw_growth(results: pd.DataFrame, path: Path, label: str, steps: int | None = None) -> None:
    """Draw the fewest rounds, the slopes of their bounds, and the rounds of synchronous SGD.

    Args:
        results: See `derive_growth`.
        path: File that ends in .svg.
        label: Name of the horizontal axis.
        steps: Total steps T of all runs; None if T is that axis.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4), layout="constrained")
    plot = figure.subplots()
    measured = results[results.metric == "fewest_rounds"]
    bounds = results[results.metric == "bound"].set_index("strategy")["mean"]
    sizes = measured.x.unique()
    ceiling = [steps or size for size in sizes]
    plot.plot(sizes, ceiling, color="0.5", label="synchronous SGD: T rounds")
    for color, (strategy, rows) in zip(COLORS, measured.groupby("strategy"), strict=False):
        name = DEFAULT_NAMES.format_value("strategy", strategy)
        plot.errorbar(sizes, rows["mean"], rows.deviation, color=color, marker="o", label=name)
        bound = rows["mean"].iloc[0] * (sizes / sizes[0]) ** bounds[strategy]
        plot.plot(sizes, bound, ":", color=color, label=f"{name}, bound: slope {bounds[strategy]}")
    plot.set(xlabel=label, ylabel="fewest rounds", xscale="log")
    set_scale_and_ticks(plot, "y", is_log=True, inches=3)
    set_x_ticks_at_values(plot, sizes, inches=6)
    plot.grid(alpha=0.3)
    figure.legend(loc="outside lower center", ncols=2, frameon=False)
    # The same results give the same file.
    with rc_context({"svg.hashsalt": "fedlocal", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})
