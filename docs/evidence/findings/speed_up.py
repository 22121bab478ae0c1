"""Speed-up of local SGD over K clients, measured and in theory (https://arxiv.org/abs/1805.09767).

A step takes b + 2 (K - 1) rho / H: b gradients, and every H steps 2 (K - 1) messages, each of which
takes rho times as long as a gradient. The steps do not depend on rho, so one sweep serves both.
"""

from itertools import product
from math import sqrt

import pandas as pd

# Time of a message in gradients, by the ending of its metrics.
RHOS = {"": 25, "_if_cheap": 1 / 25}
ALONE = {"K": "1", "H": "1", "batch_size": "1"}


def with_speed_up(results: pd.DataFrame) -> pd.DataFrame:
    """Add the speed-ups against one client with H = 1, and the theoretical ones, as metrics."""
    steps = results[results.metric == "local_steps"]
    alone = _one(steps, **ALONE)["mean"]
    error = 1 / alone + 3 / alone**2
    rows = []
    for (_, row), (ending, rho) in product(steps.iterrows(), RHOS.items()):
        setting, name = (int(row.K), int(row.H), int(row.batch_size)), f"speed_up{ending}"
        measured = alone / (row["mean"] * compute_step_time(*setting, rho))
        deviation = measured * row.deviation / row["mean"]
        rows.append({**row, "metric": name, "mean": measured, "deviation": deviation})
    for _, row in steps.iterrows():
        setting = int(row.K), int(row.H), int(row.batch_size)
        theory = theoretical(*setting, error, RHOS[""])
        rows.append({**row, "metric": "speed_up_in_theory", "mean": theory, "deviation": 0.0})
    return pd.concat([results, pd.DataFrame(rows)], ignore_index=True)


def compute_step_time(clients: int, period: int, batch: int, rho: float) -> float:
    """Return the time of a step with its share of a synchronization, in gradients."""
    return batch + 2 * (clients - 1) * rho / period


def theoretical(clients: int, period: int, batch: int, error: float, rho: float) -> float:
    """Return the speed-up that the bound of the paper gives.

    It bounds the error after T steps by 1 / (b K T) + (1 + H) / (b K T^2) + H^2 / T^2, where all
    constants of the problem are set to 1.

    >>> theoretical(1, 1, 1, 1e-4, 25)
    1.0
    >>> theoretical(16, 4, 1, 1e-9, 0.04) > 10 > theoretical(16, 4, 1, 1e-2, 0.04)
    True
    """

    def time(clients: int, period: int, batch: int) -> float:
        noise = 1 / (batch * clients)
        rest = (1 + period) * noise + period**2
        steps = (noise + sqrt(noise**2 + 4 * error * rest)) / (2 * error)
        return steps * compute_step_time(clients, period, batch, rho)

    return time(1, 1, 1) / time(clients, period, batch)


def _one(rows: pd.DataFrame, **settings: str) -> pd.Series:
    for key, value in settings.items():
        rows = rows[rows[key] == value]
    ((_, row),) = rows.iterrows()
    return row
