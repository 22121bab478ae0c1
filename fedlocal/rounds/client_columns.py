"""Metric columns that summarize the clients' scores, such as their mean."""

from collections.abc import Callable, Sequence
from math import nan
from typing import Any

import numpy as np

from fedlocal.rounds.directions import BUILT_IN, get_declared
from fedlocal.rounds.evaluations.client_scores import GLOBAL, TUNED
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.simulation import Simulation

Columns = dict[str, float | None]
Statistics = dict[str, Callable[[Any], Any]]

# Statistics over the clients.
OF_ALL: Statistics = {"n": len, "mean": np.mean, "std": np.std}
OF_OTHERS = OF_ALL | {"min": np.min, "p10": lambda values: np.percentile(values, 10)}
OF_GAINS = OF_OTHERS | {
    "worst10": lambda values: tenth(values),
    "best10": lambda values: tenth(values, best=True),
}
OF_LOSSES = OF_ALL | {"max": np.max, "p90": lambda values: np.percentile(values, 90)}


def over_clients(sim: Simulation, scores: Sequence[ClientScore]) -> Columns:
    """Return statistics of each metric over the clients for whom it is defined."""
    columns: Columns = {}
    for name, larger in client_metrics(sim).items():
        columns |= summarize_clients(name, larger, [one.values[name] for one in scores])
        if is_pooled(sim, name):
            columns[client_column(name, "pooled")] = _pooled(sim, name, scores)
    return columns


def summarize_clients(name: str, larger: bool | None, values: Sequence[float | None]) -> Columns:
    """Return the statistics of one metric; `larger` says whether larger values are better."""
    defined = [value for value in values if value is not None]
    # The deviation of infinite losses is NaN, without a warning for every round.
    with np.errstate(invalid="ignore"):
        return {
            client_column(name, statistic): float(of(defined)) if defined else None
            for statistic, of in statistics(larger).items()
        }


def _pooled(sim: Simulation, name: str, scores: Sequence[ClientScore]) -> float | None:
    """Return a metric on the test examples of all clients, from the sum of its states.

    None if a client with examples has no state.
    """
    states = [one.states[name] for one in scores if name in one.states]
    if _plain(name) != "accuracy":
        tested = sum(one.values["loss"] is not None for one in scores)
        return sim.metrics.of_states(_plain(name), states) if len(states) == tested else None
    return pool_accuracy(states)


def pool_accuracy(states: Sequence[dict[str, Any]]) -> float | None:
    """Return the accuracy on all examples, from each client's `Count` as a dict."""
    counted = sum(state["counted"] for state in states)
    return sum(state["right"] for state in states) / counted if counted else None


def metrics_of(sim: Simulation) -> dict[str, bool | None]:
    """Return the names of all metrics, with whether larger values are better."""
    directions = get_declared(sim.metrics.metrics)
    return {name: BUILT_IN[name] for name in ("loss", "accuracy")} | directions


def client_metrics(sim: Simulation) -> dict[str, bool | None]:
    """Return the metrics of each client, with whether larger values are better; {} without any."""
    if sim.client_test is None:
        return {}
    metrics = metrics_of(sim)
    shared = metrics.items() if sim.strategy.companion is not None else ()
    tuned = metrics.items() if sim.evaluate.fine_tune_steps else ()
    others = {GLOBAL + name: larger for name, larger in shared}
    return metrics | others | {TUNED + name: larger for name, larger in tuned}


def client_column(name: str, statistic: str) -> str:
    """Return the column of a statistic over the clients.

    >>> client_column("accuracy", "mean"), client_column("global.accuracy", "mean")
    ('client_accuracy_mean', 'global_client_accuracy_mean')
    """
    column = f"client_{name.removeprefix(GLOBAL)}_{statistic}"
    return f"global_{column}" if name.startswith(GLOBAL) else column


def _plain(name: str) -> str:
    """Return the name of a client metric without a prefix."""
    return name.removeprefix(TUNED).removeprefix(GLOBAL)


def statistics(larger: bool | None) -> Statistics:
    """Return the statistics over the clients that a metric gets, by the name of their column."""
    if larger is None:
        return OF_OTHERS
    return OF_GAINS if larger else OF_LOSSES


def tenth(values: Sequence[float], best: bool = False) -> float:
    """Return the mean of the smallest (or largest) tenth of the values, at least one value.

    Reference: Li et al. Fair Resource Allocation in Federated Learning. 2020.
    https://arxiv.org/abs/1905.10497

    >>> tenth([0.5, 0.1, 0.9]), tenth([0.5, 0.1, 0.9], best=True)
    (0.1, 0.9)
    """
    ordered, count = np.sort(values), max(1, len(values) // 10)
    part = ordered[-count:] if best else ordered[:count]
    # NaN comes last.
    return nan if np.isnan(ordered[-1]) else float(np.mean(part))


def is_pooled(sim: Simulation, name: str) -> bool:
    """Return whether a client metric also has a value on the test examples of all clients."""
    return _plain(name) in ("accuracy", *sim.metrics.pooled)
