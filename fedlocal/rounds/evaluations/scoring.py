"""Evaluation of a model on a set of examples."""

from array import array
from dataclasses import dataclass
from itertools import chain
from math import isnan, nan
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.lazy_windows import LazyWindows, subset_of
from fedlocal.objective import Objective
from fedlocal.objective.accuracy import Count, count_right, rule_of
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.metrics import R2, Evaluated
from fedlocal.rounds.evaluations.extra_metrics import NO_METRICS, OwnMetrics, State, value_of
from fedlocal.rounds.evaluations.in_parts import parts_of
from fedlocal.rounds.evaluations.model_outputs import evaluation_key, outputs
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_number, check_whole
from fedlocal.vectors.rng import Purpose, generator


@dataclass(frozen=True)
class Evaluate:
    """Schedule and size of evaluations.

    Attributes:
        every: Rounds between two evaluations; the last round is always evaluated.
        train_examples: Size of the fixed random subset that the train loss is measured on; 0 takes
            all examples.
        batch_size: Number of examples evaluated at once; bounds the memory.
        clients: Whether to evaluate every client on examples of its own. None does so where each
            has a model of its own beside the shared one.
        client_fraction: Share of each client's examples that it is tested on and does not train on,
            in (0, 1); only used with `clients` and without given test examples of the clients.
        client_limit: Number of clients that are evaluated, a fixed random sample of those with test
            examples; 0 evaluates all.
        fine_tune_steps: Local steps after which the clients are evaluated once more; 0 for none.
        strict: Whether a metric that fails ends the run; otherwise its cell stays empty.
    """

    every: int = 1
    train_examples: int = 10_000
    batch_size: int = 500
    clients: bool | None = None
    client_fraction: float = 0.2
    client_limit: int = 1000
    fine_tune_steps: int = 0
    strict: bool = False

    def __post_init__(self) -> None:
        """Raise ValueError for values that evaluate nothing."""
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
        check_whole("evaluate.client_limit", self.client_limit, 0, "; 0 evaluates all clients")
        check_whole("evaluate.fine_tune_steps", self.fine_tune_steps, 0)

    def subset(self, x: Tensor, y: Tensor, held: IntArray, seed: int) -> "Examples":
        """Return the clients' examples that the train loss is measured on."""
        if 0 < self.train_examples < len(held):
            rng = generator(seed, Purpose.EVALUATION)
            held = np.sort(rng.choice(held, self.train_examples, replace=False))
        if len(held) == len(x):
            return Examples(x, y)
        return Examples(subset_of(x, held), subset_of(y, held))


class Examples(NamedTuple):
    """Inputs x [n, ...] and targets y [n, ...]."""

    x: Tensor
    y: Tensor


# Values by metric, None where one is not defined: loss, accuracy, and the run's own.
Scores = dict[str, float | None]


class ClientScore(NamedTuple):
    """Scores of a client, and the states of the metrics that can be summed over clients."""

    values: Scores
    states: dict[str, State]


@torch.no_grad()
def score(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    examples: Examples,
    batch_size: int,
    seed: int = 0,
    metrics: OwnMetrics = NO_METRICS,
    place: str = "",
) -> Scores:
    """Evaluate a model on a whole set of examples: loss, accuracy, `metrics`, and r2 of numbers.

    The loss is computed once on all outputs, without the l2 term, so it does not depend on
    `batch_size` for any loss. The same holds for the metrics. Very many outputs, and padded
    sequences, are scored in parts where that is the same up to rounding. Metrics always get the
    outputs of the whole set, with its padding.

    Args:
        objective: Model and loss.
        x: The shared parameters, [P].
        parts: The other parts of the model.
        examples: The set.
        batch_size: Number of examples that the model sees at once.
        seed: Seed of models and losses that draw random numbers in eval mode.
        metrics: Metrics besides loss and accuracy.
        place: Round and set, for messages about metrics that fail.
    """
    if not metrics.metrics and (
        summed := score_in_parts(objective, x, parts, examples, batch_size)
    ):
        return summed[0]
    output = outputs(objective, x, parts, examples.x, batch_size, seed)
    evaluated = evaluated_on(objective, output, examples.y)
    scores = score_outputs(objective, evaluated, metrics, place, seed)[0]
    return {"r2": _r2(evaluated)} | scores if examples.y.is_floating_point() else scores


def score_in_parts(
    objective: Objective, x: Tensor, parts: LocalParts, examples: Examples, batch_size: int
) -> tuple[Scores, Count] | None:
    """Compute loss and accuracy with the outputs of one part at a time; None if there is no need.

    None also where the loss needs all outputs at once. See `score` and `score_outputs`.
    """
    trimmed = _trimmed(objective, examples)
    groups = trimmed or [examples]
    slices = [parts_of(objective, x, parts, group.x, batch_size) for group in groups]
    if not trimmed and slices[0] is None:
        return None

    def scored(group: Examples, rows: slice) -> tuple[Scores, Count]:
        output = outputs(objective, x, parts, group.x[rows], batch_size)
        evaluated = evaluated_on(objective, output, group.y[rows])
        return score_outputs(objective, evaluated, NO_METRICS, "", 0)

    each = (
        scored(group, rows)
        for group, of_group in zip(groups, slices, strict=True)
        for rows in of_group or [slice(None)]
    )
    # A token file may have millions of parts, so only one number of each is kept.
    first, losses, total = next(each), array("d"), Count(0, 0)
    for values, one in chain([first], each):
        total = Count(total.right + one.right, total.counted + one.counted)
        if one.counted:
            losses.append((values["loss"] or 0.0) * one.counted)
    if total.counted == 0:
        return first
    return {"loss": sum(losses) / total.counted, "accuracy": total.right / total.counted}, total


def _trimmed(objective: Objective, examples: Examples) -> list[Examples]:
    """Return padded sequences in groups that are trimmed to one length; [] if none is trimmed."""
    trimming, (x, y) = objective.trimming, examples
    if trimming is None:
        return []
    groups = [*trimming.groups(y)]
    if all(length == trimming.context for _, length in groups):
        return []
    return [Examples(x[:, :length][rows], y[:, :length][rows]) for rows, length in groups]


def _r2(evaluated: Evaluated) -> float | None:
    """Return the coefficient of determination; None for classes, or outputs of another shape."""
    try:
        return value_of(R2(), evaluated) if evaluated.rule is None else None
    except ValueError:
        return None


def evaluated_on(objective: Objective, output: Tensor, targets: Tensor) -> Evaluated:
    """Return outputs and targets of a set with the rule of the predictions."""
    if isinstance(targets, LazyWindows):
        # Metrics receive an ordinary tensor, which is small beside the outputs.
        targets = targets.clone()
    return Evaluated(output, targets, rule_of(output, targets, objective.loss))


def score_outputs(
    objective: Objective, evaluated: Evaluated, metrics: OwnMetrics, place: str, seed: int
) -> tuple[Scores, Count]:
    """Compute loss, accuracy and the run's own metrics on a set; see `score`.

    All are NaN where the model has no prediction for an element: `accuracy.has_predictions`. The
    loss is None if it leaves out all elements.

    Returns:
        The values, and the counts of the accuracy: none where it is not defined.
    """
    output, targets, rule = evaluated
    count = Count(0, 0) if rule is None else count_right(output, targets, rule)
    # A loss may leave NaN out, as `nansum` does, and would be best for a model without predictions.
    with objective.drawn_from(evaluation_key(objective, seed, output)):
        loss = float(objective.loss(output, targets.clone())) if evaluated.is_defined else nan
    has_none = rule is not None and count.counted == 0 and isnan(loss)
    values = {
        "loss": None if has_none else loss,
        "accuracy": count.right / count.counted if count.counted else None,
        **metrics.compute(evaluated, place),
    }
    return values, count
