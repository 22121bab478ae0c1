"""Values that are read off the mean curves of the results, for the findings."""

from collections.abc import Callable

import numpy as np
import pandas as pd

NUMBERS = ["seeds", "metric", "x", "mean", "deviation"]


def with_way_to(metric: str, level: float) -> Callable[[pd.DataFrame], pd.DataFrame]:
    """Return a function that adds `way`: where on x a mean curve first reaches a level of a metric.

    It is NaN for a curve that does not.
    """

    def way(curve: pd.DataFrame) -> float:
        values = curve["mean"]
        reached = values >= level if "accuracy" in metric else values <= level
        return curve.x[reached].min()

    return lambda results: _with("way", way, metric, results)


def with_excess(results: pd.DataFrame) -> pd.DataFrame:
    """Add `excess`: the largest ratio of a loss to the lowest one with a constant period.

    The ratio is taken at equal times, while a curve lasts.
    """
    curves = results[results.metric == "train_loss"]
    constant = [one for _, one in curves[curves.strategy == "local_sgd"].groupby("H")]
    start = max(one.x.min() for one in constant)

    def excess(curve: pd.DataFrame) -> float:
        times = np.geomspace(start, curve.x.max(), 200)
        lowest = np.min([_at(times, one) for one in constant], axis=0)
        return (_at(times, curve) / lowest).max()

    return _with("excess", excess, "train_loss", results)


def _at(times: np.ndarray, curve: pd.DataFrame) -> np.ndarray:
    # Losses fall steeply at first, and are nearly straight lines on logarithmic axes.
    return np.exp(np.interp(np.log(times), np.log(curve.x), np.log(curve["mean"])))


def _with(
    name: str, value: Callable[[pd.DataFrame], float], metric: str, results: pd.DataFrame
) -> pd.DataFrame:
    """Add a metric that has one value for each curve of another one."""
    keys = [key for key in results if key not in NUMBERS]
    curves = results[results.metric == metric].groupby(keys, sort=False)
    rows = [{**curve.iloc[-1], "metric": name, "mean": value(curve)} for _, curve in curves]
    return pd.concat([results, pd.DataFrame(rows)], ignore_index=True)
