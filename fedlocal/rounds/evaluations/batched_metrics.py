"""Compute metrics batch by batch, for sets whose outputs would not fit into memory.

A language model has a score for every vocabulary entry at every position: 200 MB for a text of 1024
tokens.
"""

from functools import partial
from math import exp, inf
from typing import Any

from torch import Tensor

from fedlocal.data.windows.lazy_windows import LazyWindows
from fedlocal.objective import Objective
from fedlocal.objective.checks.tolerances import are_within_rounding
from fedlocal.objective.class_criteria import CrossEntropy
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.precision import use_full_precision
from fedlocal.objective.scoring.metric_counts import can_compute_from_counts
from fedlocal.objective.steps.target_weights import is_mean_over_tokens
from fedlocal.rounds.evaluations.batching import compute_max_batch_size
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics
from fedlocal.rounds.evaluations.model_outputs import (
    compute_batch_output,
    create_evaluation_rng_key,
)


def has_perplexity(objective: Objective) -> bool:
    """Return whether perplexity is defined: the loss is a mean token negative log-likelihood."""
    return is_token_nll_loss(objective.loss, objective.sample_targets)


def compute_perplexity(loss: float) -> float:
    """Return exp(loss), which may be infinite."""
    return inf if loss > 709 else exp(loss)


def is_token_nll_loss(loss: Any, y: Tensor) -> bool:
    """Return whether a loss is the mean negative log-likelihood of the tokens of sequences."""
    return y.dim() == 2 and is_mean_over_tokens(loss, y) and not getattr(loss, "label_smoothing", 0)


def can_accumulate_scores(objective: Objective, metrics: CustomMetrics) -> bool:
    """Return whether an evaluation can add up per-batch results instead of keeping all outputs.

    The model must treat examples independently, and one of these conditions must hold:

    - The loss is a plain mean over tokens, and there are no extra `metrics`.
    - The examples are windows of a token stream, which may be huge; the loss is such a mean or a
      (class-weighted) cross-entropy; and all `metrics` can be computed from counts.
    """
    loss = objective.loss
    is_plain = is_mean_over_tokens(objective.loss, objective.y)
    if not objective.separable:
        return False
    if is_plain and not metrics.metrics:
        return True
    are_windows = isinstance(objective.y, LazyWindows) and objective.trimming is None
    is_mean = is_plain or type(loss) is CrossEntropy
    return are_windows and is_mean and can_compute_from_counts(metrics.metrics.values())


@use_full_precision()
def choose_scoring_chunk_size(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    inputs: Tensor,
    max_chunk_size: int,
    metrics: CustomMetrics,
) -> int | None:
    """Return how many examples to score at a time, so that their outputs fit in memory.

    The caller must have checked that the loss and the metrics can be accumulated over batches.

    Args:
        objective: Model and loss.
        x: The shared parameters, [P].
        parts: Personal parameters and buffers of the model.
        inputs: Inputs of the set, [n, ...].
        max_chunk_size: Upper bound of the result.
        metrics: Metrics besides loss and accuracy.

    Returns:
        The number of examples; None if the evaluation set is small enough to be scored at once, or
        cannot be split without changing its scores.
    """
    if len(inputs) < 2:
        return None
    key = create_evaluation_rng_key(objective, seed=0, like=x)
    first_output = compute_batch_output(objective, x, parts, inputs[:1], key=key)
    size = compute_max_batch_size(first_output.numel())
    if len(inputs) <= size or first_output.dim() <= objective.y.dim():
        return None
    if metrics.metrics and first_output.shape[-1] == 1:
        # Metrics treat targets with a single score each as labels, which have no per-class counts.
        return None
    size = min(size, max_chunk_size)
    _, is_random_in_eval = objective.random
    if is_random_in_eval:
        return size
    # A model's output may depend on the batch size, and this may change during a run.
    compute = partial(objective.output, x, parts, inputs[: max(size, 2)], ())
    if first_output.isfinite().any() and not are_within_rounding(
        [first_output], [compute()[:1]], compute
    ):
        return None
    return size
