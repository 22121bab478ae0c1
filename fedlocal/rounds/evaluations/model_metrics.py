"""Run the `ModelMetric`s of a run on one set of examples."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from math import isnan, nan
from typing import Any

import torch
from torch import nn

from fedlocal.objective.metrics import Undefined
from fedlocal.objective.randomness.seeded_random import use_seeded_global_generators
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics, convert_metric_result
from fedlocal.rounds.evaluations.scoring import Scores
from fedlocal.vectors.global_rng import use_global_seed


def compute_model_metrics(
    metrics: CustomMetrics,
    load_model: Callable[[], nn.Module],
    batches: Iterable[Any],
    seed: int,
    device: torch.device,
    error_label: str,
) -> Scores:
    """Compute the user's metrics of the form `metric(model, batches)` on one evaluation set.

    Args:
        metrics: The run's metrics.
        load_model: Returns the model in eval mode, without the changes of an earlier metric.
        batches: The batches of the set.
        seed: The run's seed. All methods and rounds are scored with the same random numbers.
        device: The model's device.
        error_label: Label of the round and the evaluation set, for error messages.

    Returns:
        The scores by name: None for a metric that fails, and NaN if the model has diverged.
    """
    scores: Scores = {}
    seed %= 1 << 32
    for name in metrics.model_metrics:
        used_names = {*metrics, *metrics.model_metrics, *scores}
        model = load_model()
        with (
            torch.no_grad(),
            use_global_seed(seed),
            use_seeded_global_generators(torch.tensor(seed), device),
        ):
            scores |= _run_model_metric(metrics, name, model, batches, used_names, error_label)
        # Two copies of a large model may not fit into memory.
        del model
    return scores


def _run_model_metric(
    metrics: CustomMetrics,
    name: str,
    model: nn.Module,
    batches: Iterable[Any],
    used_names: Collection[str],
    error_label: str,
) -> Scores:
    """Call the user's metric `name` as `metric(model, batches)`, and return its scores by name.

    The scores are NaN if the model's parameters are not finite, and None if the metric fails. A
    score name that clashes with `used_names`, the names of other metrics, counts as a failure.
    `error_label` labels the evaluation in error messages.
    """
    score_names = metrics.score_names.get(name, [name])
    if not all(one.isfinite().all() for one in model.parameters() if one.requires_grad):
        return dict.fromkeys(score_names, nan)
    try:
        scores = _convert_to_named_scores(
            name, metrics.model_metrics[name](model, batches), used_names
        )
    except Exception as error:  # Functions of users may raise anything.
        metrics.report_failure(name, error, error_label)
        return dict.fromkeys(score_names)
    metrics.score_names[name] = [*scores]
    for key, value in scores.items():
        if value is not None and isnan(value):
            metrics.report_failure(key, Undefined("it returned nan"), error_label)
            scores[key] = None
    return scores


def _convert_to_named_scores(name: str, result: Any, used_names: Collection[str]) -> Scores:
    """Convert the result of the metric `name`, a number or a dict, to scores by column name.

    A dict gives one score `<name>_<key>` per entry.

    Raises:
        ValueError: Such a name is invalid, repeated, or already taken (`used_names`).

    >>> _convert_to_named_scores("rank", {"ndcg@10": 0.5}, ())
    {'rank_ndcg_10': 0.5}
    """
    if not isinstance(result, Mapping):
        return {name: convert_metric_result(result)}
    if not result:
        raise Undefined("it returned an empty dict")
    scores: Scores = {}
    for key, value in result.items():
        score_name = re.sub(r"\W", "_", f"{name}_{key}")
        if score_name in scores or score_name in used_names or not score_name.isidentifier():
            raise ValueError(
                f"its key {key!r} cannot have the name {score_name}; choose another key"
            )
        try:
            scores[score_name] = None if value is None else convert_metric_result(value)
        except TypeError as error:
            raise TypeError(f"its key {key!r} is no number; leave that key out") from error
    return scores
