"""Metric columns that summarize the clients' scores, for a `Strategy` or a `Method`."""

from collections.abc import Callable, Iterable, Sequence
from itertools import product
from math import nan
from typing import Any

import numpy as np

from fedlocal.rounds.evaluations.client_scores import GLOBAL_PREFIX, TUNED_PREFIX
from fedlocal.rounds.evaluations.columns import (
    BUILT_IN_DIRECTIONS,
    FILE_UNITS_SUFFIX,
    STATISTIC_DIRECTIONS,
    get_declared_directions,
)
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics
from fedlocal.rounds.evaluations.scoring import ClientScore, has_perplexity
from fedlocal.rounds.simulation import Simulation

Columns = dict[str, float | None]
Statistics = dict[str, Callable[[Any], Any]]

# Statistics over the clients: for every metric, and for metrics whose direction is unknown,
# larger-is-better and smaller-is-better.
COMMON_STATISTICS: Statistics = {"n": len, "mean": np.mean, "std": np.std}
DEFAULT_STATISTICS = COMMON_STATISTICS | {
    "min": np.min,
    "p10": lambda values: np.percentile(values, 10),
}
SCORE_STATISTICS = DEFAULT_STATISTICS | {
    "worst10": lambda values: average_extreme_decile(values),
    "best10": lambda values: average_extreme_decile(values, best=True),
}
LOSS_STATISTICS = COMMON_STATISTICS | {
    "max": np.max,
    "p90": lambda values: np.percentile(values, 90),
}


def summarize_client_scores(metrics: CustomMetrics, scores: Sequence[ClientScore]) -> Columns:
    """Summarize per-client scores as metric columns, such as `client_accuracy_mean`.

    Each statistic (mean, standard deviation, percentiles, ...) skips clients that have no value for
    the metric. Accuracy and stateful metrics are also pooled over all clients' test examples.
    """
    aligned = metrics.align_scores(
        [one.values for one in scores], ("", TUNED_PREFIX, GLOBAL_PREFIX)
    )
    scores = [one._replace(values=values) for one, values in zip(scores, aligned, strict=True)]
    columns: Columns = {}
    for name in list_score_names(scores):
        defined = [value for score in scores if (value := score.values.get(name)) is not None]
        # The deviation of infinite losses is NaN, without a warning for every round.
        with np.errstate(invalid="ignore"):
            for statistic, compute in _select_statistics(metrics, name).items():
                column = format_client_column(name, statistic)
                columns[column] = float(compute(defined)) if defined else None
        if _is_pooled_over_clients(metrics, name):
            column = format_client_column(name, "pooled")
            columns[column] = _compute_pooled_metric(metrics, name, scores)
    return columns


def list_score_names(scores: Iterable[ClientScore]) -> list[str]:
    """Return the names of the metrics that any client has."""
    return [*dict.fromkeys(name for score in scores for name in score.values)]


def get_client_column_directions(
    metrics: CustomMetrics, metric_name: str
) -> dict[str, bool | None]:
    """List the columns that summarize the metric `metric_name` over clients, such as its mean.

    Returns:
        For each column name, whether larger values are better; None if that is unknown.
    """
    is_larger = _get_higher_is_better(metrics, metric_name)
    statistics = list(_select_statistics(metrics, metric_name))
    if _is_pooled_over_clients(metrics, metric_name):
        statistics.append("pooled")
    return {
        format_client_column(metric_name, statistic): STATISTIC_DIRECTIONS.get(statistic, is_larger)
        for statistic in statistics
    }


def _compute_pooled_metric(
    metrics: CustomMetrics, name: str, scores: Sequence[ClientScore]
) -> float | None:
    """Compute the metric `name` on the union of all clients' test sets.

    Each client's score holds the metric's additive state, such as counts of correct predictions,
    and these states are summed. The result is None if a client with test examples sent no state.
    """
    base_name = _strip_metric_prefix(name)
    is_accuracy = base_name == "accuracy"
    # The entries of a dict share the state of their metric.
    state_name = name.removesuffix(base_name) + (metrics.find_source(base_name) or base_name)
    states = []
    for score in scores:
        if state_name in score.states:
            states.append(score.states[state_name])
        elif score.values.get(name) is not None:
            return None
        elif not is_accuracy and score.values.get("loss") is not None:
            return None
    if is_accuracy:
        counted = sum(state["counted"] for state in states)
        return sum(state["right"] for state in states) / counted if counted else None
    return metrics.compute_from_states(base_name, states)


def list_metric_directions(
    sim: Simulation, has_evaluation_data: bool = True
) -> dict[str, bool | None]:
    """Map each metric of the run to whether larger values are better; None if unknown.

    Loss, accuracy and the user's metrics of outputs and targets are always listed. R2 and
    perplexity are added if they apply to the task and `has_evaluation_data` is True; pass False if
    the run has no data to measure them on.
    """
    targets = sim.objective.sample_targets
    names = ["loss", "accuracy"]
    has_floats = targets.is_floating_point() and len(targets) > 0
    if has_evaluation_data and (has_floats or sim.objective.decision.scoring.task == "regression"):
        names.append("r2")
    if has_evaluation_data and has_perplexity(sim.objective):
        names.append("perplexity")
    built_in = {name: BUILT_IN_DIRECTIONS[name] for name in names}
    return built_in | get_declared_directions(sim.metrics.metrics)


def list_client_score_names(sim: Simulation, names: Iterable[str]) -> list[str]:
    """Return the names under which a client reports the metrics `names`; [] without test sets.

    Each name appears unchanged for the client's main model. It is repeated with the prefix
    "global." if clients evaluate the global model in addition to a personalized one, and with
    "tuned_" if they also evaluate after fine-tuning.
    """
    if sim.client_test is None:
        return []
    prefixes = [""]
    if sim.strategy.companion is not None:
        prefixes.append(GLOBAL_PREFIX)
    if sim.evaluate.fine_tune_steps:
        prefixes.append(TUNED_PREFIX)
    return [prefix + name for prefix, name in product(prefixes, names)]


def is_optional_score(sim: Simulation, name: str) -> bool:
    """Return whether the server accepts a score of this name that it did not expect of a client.

    The server cannot always foresee r2, perplexity, the keys that a user's metric returns, and
    whether sites standardize their targets, so a remote client may add these to its reply.
    """
    base_name = _strip_metric_prefix(name)
    is_known = base_name in ("r2", "perplexity") or sim.metrics.is_user_score(base_name)
    is_known |= any(base_name == metric + FILE_UNITS_SUFFIX for metric in sim.metrics)
    return (
        is_known and base_name.isidentifier() and name in list_client_score_names(sim, [base_name])
    )


def format_client_column(metric_name: str, statistic: str) -> str:
    """Return the name of the column that holds a statistic of `metric_name` over clients.

    >>> format_client_column("accuracy", "mean"), format_client_column("global.accuracy", "mean")
    ('client_accuracy_mean', 'global_client_accuracy_mean')
    """
    column = f"client_{metric_name.removeprefix(GLOBAL_PREFIX)}_{statistic}"
    return f"global_{column}" if metric_name.startswith(GLOBAL_PREFIX) else column


def _strip_metric_prefix(name: str) -> str:
    """Remove the prefix for the fine-tuned or global model from a client metric's name."""
    return name.removeprefix(TUNED_PREFIX).removeprefix(GLOBAL_PREFIX)


def _get_higher_is_better(metrics: CustomMetrics, name: str) -> bool | None:
    """Return whether larger values of the metric `name` are better; None if it is undeclared."""
    directions = BUILT_IN_DIRECTIONS | get_declared_directions(
        {**metrics.metrics, **metrics.model_metrics}
    )
    return directions.get(_strip_metric_prefix(name))


def _select_statistics(metrics: CustomMetrics, name: str) -> Statistics:
    """Choose the functions that summarize the metric `name` over clients, by column suffix.

    Every metric gets count, mean and standard deviation. The others depend on whether larger values
    are better: an accuracy gets "min" and "p10", for example, and a loss "max" and "p90".
    """
    if (is_larger := _get_higher_is_better(metrics, name)) is not None:
        return SCORE_STATISTICS if is_larger else LOSS_STATISTICS
    if (is_larger := metrics.find_direction(_strip_metric_prefix(name))) is None:
        return DEFAULT_STATISTICS
    # A direction inferred from the name may be wrong, so keep the default statistics too.
    return DEFAULT_STATISTICS | (SCORE_STATISTICS if is_larger else LOSS_STATISTICS)


def average_extreme_decile(values: Sequence[float], best: bool = False) -> float:
    """Return the mean of the smallest tenth of the values, or of the largest tenth if `best`.

    At least one value is averaged.

    Reference: Li et al. Fair Resource Allocation in Federated Learning. 2020.
    https://arxiv.org/abs/1905.10497

    >>> average_extreme_decile([0.5, 0.1, 0.9]), average_extreme_decile([0.5, 0.1, 0.9], best=True)
    (0.1, 0.9)
    """
    ordered = np.sort(values)
    count = max(1, len(values) // 10)
    part = ordered[-count:] if best else ordered[:count]
    # Sorting puts NaN last.
    return nan if np.isnan(ordered[-1]) else float(np.mean(part))


def _is_pooled_over_clients(metrics: CustomMetrics, name: str) -> bool:
    """Return whether the metric `name` is also reported on the union of all clients' test sets."""
    base_name = _strip_metric_prefix(name)
    is_stateful = metrics.find_source(base_name) in metrics.stateful_names
    return base_name == "accuracy" or (is_stateful and metrics.can_return(base_name))
