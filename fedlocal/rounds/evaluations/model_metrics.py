"""Run the `ModelMetric`s of a run on one set of examples."""

from collections.abc import Callable, Iterable
from functools import partial
from math import nan
from typing import Any

import torch
from torch import nn

from fedlocal.objective.randomness.seeded_random import use_seeded_global_generators
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics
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
        model = load_model()
        with (
            torch.no_grad(),
            use_global_seed(seed),
            use_seeded_global_generators(torch.tensor(seed), device),
        ):
            scores |= _run_model_metric(metrics, name, model, batches, error_label)
        # Two copies of a large model may not fit into memory.
        del model
    return scores


def _run_model_metric(
    metrics: CustomMetrics, name: str, model: nn.Module, batches: Iterable[Any], error_label: str
) -> Scores:
    """Call the user's metric `name` as `metric(model, batches)`, and return its scores by name.

    The scores are NaN if the model's parameters are not finite, and None if the metric fails.
    `error_label` labels the evaluation in error messages.
    """
    if not all(one.isfinite().all() for one in model.parameters() if one.requires_grad):
        return dict.fromkeys(metrics.list_score_names(name), nan)
    call = partial(metrics.model_metrics[name], model, batches)
    return metrics.collect_scores(name, call, error_label)
