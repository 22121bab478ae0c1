"""Values that are read off the mean curves of the results, for the findings."""

from collections.abc import Callable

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


def _with(
    name: str, value: Callable[[pd.DataFrame], float], metric: str, results: pd.DataFrame
) -> pd.DataFrame:
    """Add a metric that has one value for each curve of another one."""
    keys = [key for key in results if key not in NUMBERS]
    curves = results[results.metric == metric].groupby(keys, sort=False)
    rows = [{**curve.iloc[-1], "metric": name, "mean": value(curve)} for _, curve in curves]
    return pd.concat([results, pd.DataFrame(rows)], ignore_index=True)
