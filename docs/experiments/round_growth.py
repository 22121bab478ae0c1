"""Fewest rounds that keep the loss of synchronous SGD, and their growth with the total steps T."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

LENGTHS = (64, 128, 256, 512, 1024, 2048, 4096)
# A period keeps the loss if its mean loss is at most this multiple of the synchronous one.
TOLERANCE = 1.2
# Other tolerances show how much the exponent depends on this choice.
EXPONENTS = {"exponent": TOLERANCE, "exponent_at_1.1": 1.1, "exponent_at_1.5": 1.5}
KEYS = ["rate", "strategy", "partition"]


def count_rounds(losses: pd.DataFrame, tolerance: float) -> pd.Series:
    """Return the fewest rounds by T, with each period at its best learning rate for that T."""
    best = losses.astype({"H": int}).groupby(["x", "H"])["mean"].min().unstack()
    keeps = best.le(tolerance * best[1], axis=0)
    return best.index.to_series() / (keeps * best.columns).max(axis=1)


def fit_exponent(rounds: pd.Series) -> float:
    """Return the least-squares slope of log rounds over log T, with two decimals."""
    return round(100 * np.polyfit(np.log(rounds.index), np.log(rounds), 1)[0]) / 100


def derive_growth(results: pd.DataFrame) -> pd.DataFrame:
    """Replace the losses by the fewest rounds, their fitted exponent and the papers' bound."""
    losses = results[(results.metric == "train_loss") & results.x.isin(LENGTHS)]
    prescribed = losses[np.isclose(losses.lr.astype(float), 4 / np.sqrt(losses.x))]
    both = pd.concat([losses.assign(rate="tuned"), prescribed.assign(rate="4/√T")])
    rows = []
    for (rate, strategy, partition), own in both[both.H != "1"].groupby(KEYS, sort=False):
        baseline = both[(both.H == "1") & (both.rate == rate) & (both.partition == partition)]
        periods = pd.concat([baseline, own])
        fits = {key: fit_exponent(count_rounds(periods, one)) for key, one in EXPONENTS.items()}
        bound = 0.75 if strategy == "local_sgd" and partition != "iid" else 0.5
        points = [("fewest_rounds", *point) for point in count_rounds(periods, TOLERANCE).items()]
        points += [(key, np.nan, value) for key, value in (fits | {"bound": bound}).items()]
        rows += [(rate, strategy, partition, *point) for point in points]
    found = pd.DataFrame(rows, columns=[*KEYS, "metric", "x", "mean"])
    return found.assign(seeds=results.seeds.max(), deviation=0.0)


def draw_growth(results: pd.DataFrame, path: Path) -> None:
    """Draw the fewest rounds over T, and from each first point the slope of its bound."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 5.5), layout="constrained")
    plots: Any = figure.subplots(2, 2, sharex=True, sharey=True)
    panels = results.groupby(["rate", "partition"], sort=False)
    for plot, ((rate, partition), panel) in zip(plots.flat, panels, strict=True):
        for style, (strategy, rows) in zip(("o-", "x-"), panel.groupby("strategy"), strict=True):
            ends = rows.set_index("metric")["mean"]
            steps, rounds = rows[rows.metric == "fewest_rounds"][["x", "mean"]].to_numpy().T
            label = f"{strategy}: exponent {ends.exponent:g}, bound {ends.bound:g}"
            (line,) = plot.loglog(steps, rounds, style, base=2, label=label)
            plot.plot(steps, rounds[0] * (steps / steps[0]) ** ends.bound, ":", c=line.get_color())
        plot.set_title(f"{partition}, learning rate {rate}", fontsize="small")
        plot.set(xlabel="total steps T", ylabel="fewest rounds")
        plot.label_outer()
        plot.legend(fontsize="small")
    # The same results give the same file.
    with rc_context({"svg.hashsalt": "fedlocal", "svg.fonttype": "none"}):
        figure.savefig(path, metadata={"Date": None})
