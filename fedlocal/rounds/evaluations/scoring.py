"""Evaluation of a model on a set of examples."""

from array import array
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain
from math import exp, inf, isnan, nan
from typing import Any, NamedTuple
from weakref import WeakSet

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.lazy.sources import needs_per_dataset_batches, split_into_eval_batches
from fedlocal.data.windows.lazy_windows import LazyWindows, select_rows_keeping_lazy
from fedlocal.objective import Objective
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.metrics import R2, Evaluated
from fedlocal.objective.precision import call_in_at_least_float32
from fedlocal.objective.scoring.decision import (
    AccuracyCounts,
    convert_targets_to_labels,
    count_correct,
    find_missing_predictions,
    sum_correct,
)
from fedlocal.objective.scoring.inference import prepare_outputs_for_metrics
from fedlocal.objective.scoring.metric_counts import MetricCounts
from fedlocal.objective.steps.target_weights import (
    compute_target_weights,
    is_mean_over_tokens,
    is_standard_cross_entropy,
)
from fedlocal.rounds.evaluations.extra_metrics import (
    NO_METRICS,
    CustomMetrics,
    MetricState,
    Scores,
    compute_metric,
)
from fedlocal.rounds.evaluations.forward_graph import ForwardGraph
from fedlocal.rounds.evaluations.model_outputs import (
    DEFAULT_BATCH_SIZE,
    can_accumulate_scores,
    choose_scoring_chunk_size,
    compute_model_outputs,
    create_evaluation_rng_key,
)
from fedlocal.utils.arrays import Rows
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.machine.device import to_float64
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.transfers import copy_to_host

# Objectives whose tests are awaited, so that they do not compute every evaluation twice.
_has_failed_assumption = WeakSet[Objective]()


@dataclass(frozen=True)
class Evaluate:
    """Evaluation settings: the interval, and the numbers of examples and clients.

    Attributes:
        every: Rounds between two evaluations; the last round is always evaluated. None is the
            shortest interval with which the evaluations cost at most a quarter of training eight
            clients, but leaves a run 20 of them. With a goal or a best round, None is 1.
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

    every: int | None = None
    train_examples: int = 10_000
    batch_size: int = DEFAULT_BATCH_SIZE
    clients: bool | None = None
    client_fraction: float = 0.2
    client_limit: int = 1000
    fine_tune_steps: int = 0
    strict: bool = False

    def __post_init__(self) -> None:
        """Raise ValueError for a setting out of range."""
        if self.interval < 1 or self.batch_size < 1 or self.train_examples < 0:
            raise ValueError(
                "evaluate.every and evaluate.batch_size must be >= 1 and train_examples >= 0, got"
                f" {self.interval}, {self.batch_size}, {self.train_examples}"
            )
        check_number("evaluate.client_fraction", self.client_fraction)
        if not 0 < self.client_fraction < 1:
            raise ValueError(
                f"evaluate.client_fraction must be in (0, 1), got {self.client_fraction}; for"
                " example 0.2"
            )
        check_integer("evaluate.client_limit", self.client_limit, 0, "; 0 evaluates all clients")
        check_integer("evaluate.fine_tune_steps", self.fine_tune_steps, 0)

    @property
    def interval(self) -> int:
        """`every` as a number; the preparation of a run replaces None."""
        return 1 if self.every is None else self.every

    def subset(self, x: Tensor, y: Tensor, held: Rows, seed: int) -> Examples:
        """Select the examples for the train loss; `held` indexes the clients' rows of x and y."""
        held = sample_train_loss_examples(self, held, seed)
        if len(held) == len(x):
            return Examples(x, y)
        return Examples(select_rows_keeping_lazy(x, held), select_rows_keeping_lazy(y, held))


def sample_train_loss_examples[Index: np.signedinteger](
    evaluate: Evaluate, example_indices: NDArray[Index], seed: int
) -> NDArray[Index]:
    """Choose the fixed random subset of `example_indices` that measures the train loss.

    The subset has at most `evaluate.train_examples` examples; 0 keeps all of them.
    """
    if not 0 < evaluate.train_examples < len(example_indices):
        return example_indices
    rng = create_generator(seed, Purpose.EVALUATION)
    return np.sort(rng.choice(example_indices, evaluate.train_examples, replace=False))


class Examples(NamedTuple):
    """Inputs x [n, ...] and targets y [n, ...]."""

    x: Tensor
    y: Tensor


class ClientScore(NamedTuple):
    """The result of evaluating one client.

    Attributes:
        values: Loss, accuracy and other scores, by name.
        states: States of the metrics that can be summed over clients, by name.
    """

    values: Scores
    states: dict[str, MetricState]


class ChunkScores(NamedTuple):
    """The scores of one chunk of an evaluation set that is scored chunk by chunk.

    Attributes:
        values: Loss and accuracy, by name.
        accuracy: Counts of correct and of all predictions.
        weight: Total weight of the chunk's targets, which is the denominator of its mean loss.
    """

    values: Scores
    accuracy: AccuracyCounts
    weight: float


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
    graph: ForwardGraph | None = None,
) -> Scores:
    """Evaluate a model on a whole set of examples: loss, accuracy, `metrics`, r2 for regression.

    The loss (without the L2 term) and the metrics are computed once on all outputs, so they do not
    depend on `batch_size`. Very large outputs and padded sequences are scored in chunks if that
    changes only the rounding. A user's metric function always gets all outputs, including padding.

    Args:
        objective: Model and loss.
        x: The shared parameters, [P].
        parts: Personal parameters and buffers of the model.
        examples: The evaluation set.
        batch_size: Number of examples that the model sees at once.
        seed: Seed of models and losses that draw random numbers in eval mode.
        metrics: Metrics besides loss and accuracy.
        place: Label of the round and the evaluation set, for error messages.
        graph: Replays the forward passes on a GPU; None always calls the model.
    """
    accumulated = try_score_in_chunks(
        objective, x, parts, examples, batch_size, seed=seed, metrics=metrics, error_label=place
    )
    if accumulated:
        scores, _ = accumulated
        return scores
    evaluated, scores, _ = _run_and_score(objective, x, parts, examples, batch_size, seed, graph)
    return add_r2(scores | metrics.compute(evaluated, place), evaluated)


def _run_and_score(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    examples: Examples,
    batch_size: int,
    seed: int,
    graph: ForwardGraph | None = None,
) -> tuple[Evaluated, Scores, AccuracyCounts]:
    """Return a model's outputs on the examples, its loss and accuracy, and the accuracy's counts.

    On a GPU the host assumes that all tests of the model and its outputs pass, and then reads their
    flags together with the scores. After a failed test it starts again, and awaits each test.
    """
    compute_outputs = partial(
        compute_model_outputs, objective, x, parts, examples.x, batch_size, seed, graph=graph
    )
    if not x.is_cpu and objective not in _has_failed_assumption:
        assumptions = list[Tensor]()
        evaluated = build_metric_inputs(objective, compute_outputs(assumptions), examples.y)
        if scored := _score_if_assumptions_hold(objective, evaluated, assumptions, seed):
            return evaluated, *scored
        _has_failed_assumption.add(objective)
        del evaluated
    evaluated = build_metric_inputs(objective, compute_outputs(), examples.y)
    return evaluated, *score_outputs(objective, evaluated, NO_METRICS, "", seed)


def _score_if_assumptions_hold(
    objective: Objective, evaluated: Evaluated, assumptions: list[Tensor], seed: int
) -> tuple[Scores, AccuracyCounts] | None:
    """Return the loss, the accuracy and its counts; None if a flag of `assumptions` is false."""
    output, targets, rule, _ = evaluated
    if rule is None or not is_standard_cross_entropy(objective.loss):
        # Another loss must not get invalid outputs: NaN in `BCELoss` is fatal on a GPU.
        is_valid = all(copy_to_host(tuple(assumptions)))
        return score_outputs(objective, evaluated, NO_METRICS, "", seed) if is_valid else None
    sums = sum_correct(output, convert_targets_to_labels(output, targets, rule), rule)
    loss = call_in_at_least_float32(objective.loss, output, targets.clone())
    is_missing = find_missing_predictions(output, targets, rule).any()
    flags, is_missing, (right, counted), loss = copy_to_host(
        (tuple(assumptions), is_missing, sums, loss)
    )
    if not all(flags):
        return None
    if is_missing:
        return score_outputs(objective, evaluated, NO_METRICS, "", seed)
    count = AccuracyCounts(int(right), int(counted))
    return _build_scores(float(loss), count, has_classes=True), count


def try_score_in_chunks(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    examples: Examples,
    batch_size: int,
    seed: int,
    metrics: CustomMetrics = NO_METRICS,
    error_label: str = "",
) -> tuple[Scores, AccuracyCounts] | None:
    """Evaluate a model on one chunk of examples at a time, to bound memory and to skip padding.

    The arguments are those of `score_model`, with `error_label` for its `place`.

    Returns:
        The scores, and the counts of correct and of all predictions. None if the set need not be
        split, or if the loss or a metric needs all outputs at once.
    """
    trimmed = [] if metrics.metrics else _trim_padding(objective, examples)
    groups = trimmed or [examples]
    is_summed = can_accumulate_scores(objective, metrics)
    sizes = [
        choose_scoring_chunk_size(objective, x, parts, group.x, batch_size, metrics)
        if is_summed
        else None
        for group in groups
    ]
    if not trimmed and sizes[0] is None:
        return None
    counts = MetricCounts(metrics.metrics.values())

    def score_part(group: Examples, rows: slice) -> ChunkScores:
        # Each part draws other random numbers.
        part_seed = seed + (rows.start or 0)
        part = Examples(group.x[rows], group.y[rows])
        evaluated, values, count = _run_and_score(objective, x, parts, part, batch_size, part_seed)
        if metrics.metrics:
            counts.add(evaluated)
        return ChunkScores(values, count, sum_target_weights(objective.loss, evaluated.targets))

    values, count = combine_chunk_scores(
        score_part(group, rows)
        for group, size in zip(groups, sizes, strict=True)
        for rows in _slice_into_chunks(group.x, size)
    )
    return values | metrics.compute_all_with(counts.compute, error_label), count


def _slice_into_chunks(inputs: Tensor, size: int | None) -> Iterable[slice]:
    """Return slices that cut `inputs` into consecutive chunks of at most `size` examples.

    A `size` of None gives one slice of all inputs. Otherwise, inputs that come from a `DataLoader`
    are cut at the loader's own batch boundaries.
    """
    if size is None:
        return [slice(None)]
    if needs_per_dataset_batches(inputs):
        batches = split_into_eval_batches(inputs, np.arange(len(inputs)), size)
        return (slice(int(rows[0]), int(rows[-1]) + 1) for rows in batches)
    return (slice(at, at + size) for at in range(0, len(inputs), size))


def sum_target_weights(loss: Callable[..., Tensor], targets: Tensor) -> float:
    """Return the total weight of the targets, by which a loss with mean reduction divides.

    A target weighs 0 if the loss ignores it, and otherwise its class weight or 1. The total may
    therefore differ from the number of targets that the metrics count.
    """
    return float(to_float64(compute_target_weights(loss, targets)).sum())


def combine_chunk_scores(chunks: Iterator[ChunkScores]) -> tuple[Scores, AccuracyCounts]:
    """Combine the scores of the chunks of an evaluation set into those of the whole set.

    Returns:
        The weighted mean loss and the accuracy by name, and the counts of correct and of all
        predictions.
    """
    # A set may have millions of parts, so one number of each is kept.
    first = next(chunks)
    losses = array("d")
    total = AccuracyCounts(0, 0)
    weight = 0.0
    for part in chain([first], chunks):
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
    """Return the scores with "r2", the coefficient of determination, added for regression.

    Other tasks get "r2": None if their targets are floats, and no entry otherwise. An existing "r2"
    from a user's metric is kept.
    """
    if evaluated.scoring.task == "regression":
        try:
            r2 = compute_metric(R2(), evaluated)
        except ValueError:
            r2 = None
        return {"r2": r2} | scores
    return {"r2": None} | scores if evaluated.targets.is_floating_point() else scores


def add_perplexity(scores: Scores, loss: Callable[..., Tensor], targets: Tensor) -> Scores:
    """Return the scores with "perplexity" = exp(loss), for a token negative log-likelihood loss.

    Any other loss adds nothing. An existing "perplexity" from a user's metric is kept.
    """
    if (value := scores["loss"]) is None or not _is_token_nll_loss(loss, targets):
        return scores
    return {"perplexity": compute_perplexity(value)} | scores


def has_perplexity(objective: Objective) -> bool:
    """Return whether perplexity is defined: the loss is a mean token negative log-likelihood."""
    return _is_token_nll_loss(objective.loss, objective.sample_targets)


def compute_perplexity(loss: float) -> float:
    """Return exp(loss), which may be infinite."""
    return inf if loss > 709 else exp(loss)


def _is_token_nll_loss(loss: Any, y: Tensor) -> bool:
    """Return whether a loss is the mean negative log-likelihood of the tokens of sequences."""
    return y.dim() == 2 and is_mean_over_tokens(loss, y) and not getattr(loss, "label_smoothing", 0)


def build_metric_inputs(objective: Objective, output: Tensor, targets: Tensor) -> Evaluated:
    """Bundle a model's outputs and the targets as the input of metrics.

    The result also says how outputs become predicted classes, for example by argmax or a threshold.
    """
    if isinstance(targets, LazyWindows):
        # Metrics receive an ordinary tensor, which is small compared with the outputs.
        targets = targets.clone()
    return prepare_outputs_for_metrics(objective.decision, objective.loss, output, targets)


def score_outputs(
    objective: Objective, evaluated: Evaluated, metrics: CustomMetrics, error_label: str, seed: int
) -> tuple[Scores, AccuracyCounts]:
    """Compute the objective's loss, the accuracy and `metrics` from a model's outputs.

    Return the scores, and the counts of correct and of all predictions. `error_label` names the set
    in messages, and `seed` seeds a loss that draws random numbers.
    """

    def compute_loss(output: Tensor, targets: Tensor) -> Tensor:
        with objective.drawn_from(create_evaluation_rng_key(objective, seed, output)):
            return objective.loss(output, targets)

    return score_predictions(compute_loss, evaluated, metrics, error_label)


def score_predictions(
    criterion: Callable[..., Tensor], evaluated: Evaluated, metrics: CustomMetrics, error_label: str
) -> tuple[Scores, AccuracyCounts]:
    """Compute the loss `criterion`, the accuracy and `metrics` from outputs and targets.

    All scores are NaN if any output gives no prediction, as after divergence. The loss is None if
    it ignores every target. `error_label` labels the evaluation in error messages.

    Returns:
        The scores, and the counts of correct and of all predictions (0 without an accuracy).
    """
    output, targets, rule, _ = evaluated
    count = AccuracyCounts(0, 0) if rule is None else count_correct(output, targets, rule)
    # A loss may leave NaN out, as `nansum` does, and would be best for a model without predictions.
    loss = nan
    if evaluated.is_defined:
        loss = float(call_in_at_least_float32(criterion, output, targets.clone()))
    values = _build_scores(loss, count, has_classes=rule is not None)
    return values | metrics.compute(evaluated, error_label), count


def _build_scores(loss: float, count: AccuracyCounts, has_classes: bool) -> Scores:
    """Return the loss and the accuracy by name; each is None if it ignores every target."""
    ignores_all_targets = has_classes and count.counted == 0 and isnan(loss)
    return {
        "loss": None if ignores_all_targets else loss,
        "accuracy": count.right / count.counted if count.counted else None,
    }
