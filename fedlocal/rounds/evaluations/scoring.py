"""Evaluation of a model on a set of examples."""

from array import array
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from math import isnan, nan
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.lazy.sources import is_batched_per_dataset, split_evaluation_rows
from fedlocal.data.windows.lazy_windows import LazyWindows, select_subset
from fedlocal.objective import Objective
from fedlocal.objective.accuracy import AccuracyCounts, count_correct
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.metrics import R2, Evaluated
from fedlocal.objective.scoring.decision import ScoredSet
from fedlocal.objective.scoring.inference import interpret_outputs
from fedlocal.objective.scoring.metric_counts import MetricCounts
from fedlocal.objective.steps.target_weights import compute_target_weights
from fedlocal.objective.widening import call_widened
from fedlocal.rounds.evaluations.batched_metrics import (
    can_accumulate_scores,
    choose_part_size,
    compute_perplexity,
    is_token_likelihood,
)
from fedlocal.rounds.evaluations.batching import DEFAULT_BATCH_SIZE
from fedlocal.rounds.evaluations.extra_metrics import (
    NO_METRICS,
    CustomMetrics,
    MetricState,
    compute_metric,
)
from fedlocal.rounds.evaluations.model_outputs import compute_model_outputs, create_evaluation_key
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.device import to_float64
from fedlocal.vectors.rng import Purpose, create_generator


@dataclass(frozen=True)
class Evaluate:
    """Evaluation settings: the interval, and the numbers of examples and clients.

    Attributes:
        every: Rounds between two evaluations; the last round is always evaluated.
        train_examples: Size of the fixed random subset on which the train loss is measured; 0 uses
            all examples.
        batch_size: Largest batch of an evaluation, which bounds its memory. A `DataLoader` keeps
            its batches, and a model whose outputs depend on their batch gets the whole set.
        clients: Whether to evaluate every client on its own test set. None does so if clients have
            personalized models in addition to the global model.
        client_fraction: Fraction of each client's examples that is held out as its test set, in (0,
            1). Used only with `clients`, when no per-client test sets are given.
        client_limit: Maximum number of evaluated clients, a fixed random sample of the clients that
            have test examples; 0 evaluates all clients.
        fine_tune_steps: Number of local fine-tuning steps after which each client is evaluated a
            second time; 0 disables fine-tuning.
        strict: Whether an error in a metric ends the run. If False, the metric's value stays empty.
    """

    every: int = 1
    train_examples: int = 10_000
    batch_size: int = DEFAULT_BATCH_SIZE
    clients: bool | None = None
    client_fraction: float = 0.2
    client_limit: int = 1000
    fine_tune_steps: int = 0
    strict: bool = False

    def __post_init__(self) -> None:
        """Raise ValueError for a setting out of range."""
        if self.every < 1 or self.batch_size < 1 or self.train_examples < 0:
            raise ValueError(
                "evaluate.every and evaluate.batch_size must be >= 1 and train_examples >= 0, got"
                f" {self.every}, {self.batch_size}, {self.train_examples}"
            )
        check_number("evaluate.client_fraction", self.client_fraction)
        if not 0 < self.client_fraction < 1:
            raise ValueError(
                f"evaluate.client_fraction must be in (0, 1), got {self.client_fraction}; for"
                " example 0.2"
            )
        check_integer("evaluate.client_limit", self.client_limit, 0, "; 0 evaluates all clients")
        check_integer("evaluate.fine_tune_steps", self.fine_tune_steps, 0)

    def subset(self, x: Tensor, y: Tensor, held: IntArray, seed: int) -> "Examples":
        """Select the examples for the train loss; `held` indexes the clients' rows of x and y."""
        held = select_train_rows(self, held, seed)
        if len(held) == len(x):
            return Examples(x, y)
        return Examples(select_subset(x, held), select_subset(y, held))


def select_train_rows(evaluate: Evaluate, rows: IntArray, seed: int) -> IntArray:
    """Sample at most `evaluate.train_examples` of the clients' rows `rows`, for the train loss."""
    if not 0 < evaluate.train_examples < len(rows):
        return rows
    rng = create_generator(seed, Purpose.EVALUATION)
    return np.sort(rng.choice(rows, evaluate.train_examples, replace=False))


class Examples(NamedTuple):
    """Inputs x [n, ...] and targets y [n, ...]."""

    x: Tensor
    y: Tensor


# Values by metric, None where one is not defined: loss, accuracy, and custom metrics.
Scores = dict[str, float | None]


class ClientScore(NamedTuple):
    """The result of evaluating one client.

    Attributes:
        values: Loss, accuracy and other scores, by name.
        states: States of the metrics that can be summed over clients, by name.
    """

    values: Scores
    states: dict[str, MetricState]


@torch.no_grad()
def score_model(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    examples: Examples,
    batch_size: int,
    seed: int = 0,
    metrics: CustomMetrics = NO_METRICS,
    place: str = "",
) -> Scores:
    """Evaluate a model on a whole set of examples: loss, accuracy, `metrics`, r2 for regression.

    The loss is computed once on all outputs, without the l2 term, so it does not depend on
    `batch_size` for any loss. The same holds for the metrics. Very many outputs, and padded
    sequences, are scored in parts where that is the same up to rounding. A metric that is
    called gets the outputs of the whole set, with its padding.

    Args:
        objective: Model and loss.
        x: The shared parameters, [P].
        parts: Personal parameters and buffers of the model.
        examples: The set.
        batch_size: Number of examples that the model sees at once.
        seed: Seed of models and losses that draw random numbers in eval mode.
        metrics: Metrics besides loss and accuracy.
        place: Round and set, for messages about metrics that fail.
    """
    accumulated = score_in_parts(
        objective, x, parts, examples, batch_size, seed=seed, metrics=metrics, place=place
    )
    if accumulated:
        scores, _ = accumulated
        return scores
    output = compute_model_outputs(
        objective, x, parts, examples.x, batch_size=batch_size, seed=seed
    )
    evaluated = interpret_model_outputs(objective, output, examples.y)
    scores, _ = score_outputs(objective, evaluated, metrics, place=place, seed=seed)
    return add_r2(scores, evaluated)


def score_in_parts(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    examples: Examples,
    batch_size: int,
    seed: int,
    metrics: CustomMetrics = NO_METRICS,
    place: str = "",
) -> tuple[Scores, AccuracyCounts] | None:
    """Evaluate a model on one part of a set at a time, to bound memory and to skip padding.

    The arguments are those of `score_model`.

    Returns:
        The scores, and the counts of correct and of all predictions. None if the set need not be
        split, or if the loss or a metric needs all outputs at once.
    """
    trimmed = [] if metrics.metrics else _trim_padding(objective, examples)
    groups = trimmed or [examples]
    is_summed = can_accumulate_scores(objective, metrics)
    sizes = [
        choose_part_size(objective, x, parts, group.x, batch_size, metrics) if is_summed else None
        for group in groups
    ]
    if not trimmed and sizes[0] is None:
        return None
    counts = MetricCounts(metrics.metrics.values())

    def score_part(group: Examples, rows: slice) -> PartScores:
        # Each part draws other random numbers.
        part_seed = seed + (rows.start or 0)
        output = compute_model_outputs(
            objective, x, parts, group.x[rows], batch_size=batch_size, seed=part_seed
        )
        evaluated = interpret_model_outputs(objective, output, group.y[rows])
        if metrics.metrics:
            counts.add(evaluated)
        values, count = score_outputs(objective, evaluated, NO_METRICS, place="", seed=part_seed)
        return PartScores(values, count, sum_target_weights(objective.loss, evaluated.targets))

    values, count = combine_part_scores(
        score_part(group, rows)
        for group, size in zip(groups, sizes, strict=True)
        for rows in _slice_parts(group.x, size)
    )
    return values | metrics.compute_all_with(counts.compute, place), count


class PartScores(NamedTuple):
    """The scores of one part of a set of examples.

    Attributes:
        values: Loss and accuracy, by name.
        accuracy: Counts of correct and of all predictions.
        weight: Denominator of the part's mean loss.
    """

    values: Scores
    accuracy: AccuracyCounts
    weight: float


def _slice_parts(inputs: Tensor, size: int | None) -> Iterable[slice]:
    """Return slices of `size` examples, or a `DataLoader`'s batches; one slice for None."""
    if size is None:
        return [slice(None)]
    if is_batched_per_dataset(inputs):
        batches = split_evaluation_rows(inputs, np.arange(len(inputs)), size)
        return (slice(int(rows[0]), int(rows[-1]) + 1) for rows in batches)
    return (slice(at, at + size) for at in range(0, len(inputs), size))


def sum_target_weights(loss: Callable[..., Tensor], targets: Tensor) -> float:
    """Return the denominator of a mean loss; the metrics may count other targets."""
    return float(to_float64(compute_target_weights(loss, targets)).sum())


def combine_part_scores(parts: Iterator[PartScores]) -> tuple[Scores, AccuracyCounts]:
    """Combine the parts of a set: return its loss and accuracy, and the accuracy's counts."""
    # A set may have millions of parts, so one number of each is kept.
    first = next(parts)
    losses = array("d")
    total = AccuracyCounts(0, 0)
    weight = 0.0
    for part in chain([first], parts):
        total = AccuracyCounts(
            total.right + part.accuracy.right, total.counted + part.accuracy.counted
        )
        loss = part.values["loss"] or 0.0
        # Where the weights of all targets are 0, `CrossEntropy` divides by 1, and torch gives NaN.
        if part.weight or not isnan(loss):
            losses.append(loss * (part.weight or 1))
            weight += part.weight
    mean = sum(losses) / (weight or 1) if weight or any(losses) else first.values["loss"]
    accuracy = total.right / total.counted if total.counted else None
    return {"loss": mean, "accuracy": accuracy}, total


def _trim_padding(objective: Objective, examples: Examples) -> list[Examples]:
    """Group sequences by length and trim their padding; [] if there is nothing to trim."""
    trimming = objective.trimming
    x, y = examples
    if trimming is None:
        return []
    groups = [*trimming.group_by_length(y)]
    if all(length == trimming.context for _, length in groups):
        return []
    return [Examples(x[:, :length][rows], y[:, :length][rows]) for rows, length in groups]


def add_r2(scores: Scores, evaluated: Evaluated) -> Scores:
    """Return the scores with r2, which is empty for float labels; a user's r2 takes precedence."""
    if isinstance(evaluated, ScoredSet) and evaluated.scoring.task == "regression":
        return {"r2": compute_r2(evaluated)} | scores
    return {"r2": None} | scores if evaluated.targets.is_floating_point() else scores


def add_perplexity(scores: Scores, loss: Callable[..., Tensor], targets: Tensor) -> Scores:
    """Add the perplexity to the scores, if the loss has one; a user's value takes precedence."""
    if (value := scores["loss"]) is None or not is_token_likelihood(loss, targets):
        return scores
    return {"perplexity": compute_perplexity(value)} | scores


def compute_r2(evaluated: Evaluated) -> float | None:
    """Return the coefficient of determination; None where it is undefined."""
    try:
        return compute_metric(R2(), evaluated)
    except ValueError:
        return None


def interpret_model_outputs(objective: Objective, output: Tensor, targets: Tensor) -> Evaluated:
    """Combine a set's outputs and targets with the rule that turns outputs into predictions."""
    if isinstance(targets, LazyWindows):
        # Metrics receive an ordinary tensor, which is small compared with the outputs.
        targets = targets.clone()
    return interpret_outputs(objective.decision, objective.loss, output, targets)


def score_outputs(
    objective: Objective, evaluated: Evaluated, metrics: CustomMetrics, place: str, seed: int
) -> tuple[Scores, AccuracyCounts]:
    """Compute the objective's loss, the accuracy and `metrics` from a model's outputs.

    Return the scores, and the counts of correct and of all predictions. `place` names the set in
    messages, and `seed` seeds a loss that draws random numbers.
    """

    def compute_loss(output: Tensor, targets: Tensor) -> Tensor:
        with objective.drawn_from(create_evaluation_key(objective, seed, output)):
            return objective.loss(output, targets)

    return score_predictions(compute_loss, evaluated, metrics, place)


def score_predictions(
    criterion: Callable[..., Tensor], evaluated: Evaluated, metrics: CustomMetrics, place: str
) -> tuple[Scores, AccuracyCounts]:
    """Compute loss, accuracy and the run's custom metrics on a set; see `score_model`.

    All are NaN where the model has no prediction for an element: `accuracy.has_predictions`. The
    loss is None if it leaves out all elements.

    Returns:
        The scores, and the counts of correct and of all predictions (0 without an accuracy).
    """
    output, targets, rule = evaluated
    count = AccuracyCounts(0, 0) if rule is None else count_correct(output, targets, rule)
    # A loss may leave NaN out, as `nansum` does, and would be best for a model without predictions.
    loss = float(call_widened(criterion, output, targets.clone())) if evaluated.is_defined else nan
    ignores_all_targets = rule is not None and count.counted == 0 and isnan(loss)
    values = {
        "loss": None if ignores_all_targets else loss,
        "accuracy": count.right / count.counted if count.counted else None,
        **metrics.compute(evaluated, place),
    }
    return values, count
