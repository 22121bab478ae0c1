"""Score a model batch by batch, for a `fedlocal.Method` and for batches of any structure."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain
from math import isclose, isnan, nan
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.lazy.sources import ExampleSet, Source
from fedlocal.objective import Objective
from fedlocal.objective.criteria import TORCH_IGNORE_INDEX, CrossEntropy
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.layout import ModelTensors
from fedlocal.objective.metrics import AUROC, Evaluated
from fedlocal.objective.network.forward import Task, take_scalar_loss
from fedlocal.objective.network.model import copy_model_sharing_parameters, use_train_mode
from fedlocal.objective.precision import call_in_at_least_float32
from fedlocal.objective.scoring.decision import AccuracyCounts, Decision, convert_targets_to_labels
from fedlocal.objective.scoring.inference import prepare_outputs_for_metrics
from fedlocal.objective.scoring.metric_counts import MetricCounts, can_compute_from_counts
from fedlocal.objective.steps.target_weights import is_mean_over_tokens, is_standard_cross_entropy
from fedlocal.rounds.evaluations.extra_metrics import (
    NO_METRICS,
    CustomMetrics,
    Scores,
    compute_metric_scores,
)
from fedlocal.rounds.evaluations.model_outputs import (
    compute_max_batch_size,
    split_evaluation_batches,
)
from fedlocal.rounds.evaluations.scoring import (
    ChunkScores,
    ClientScore,
    Examples,
    add_perplexity,
    add_r2,
    combine_chunk_scores,
    score_predictions,
    sum_target_weights,
)
from fedlocal.utils.checks import HookError
from fedlocal.vectors.global_rng import use_torch_seed_for_other_rngs
from fedlocal.vectors.trees import leaves, tree_map

Loss = Callable[..., Tensor]
# The output and the targets of a batch, as the loss gets them.
OutputAndTargets = tuple[Tensor, Tensor]
_FLATTENING_EFFECT = "gets one row for each target instead of one for each example"


@dataclass(frozen=True)
class BatchScorer:
    """Evaluates a model on the batches of one evaluation set.

    It computes loss, accuracy and the user's metrics, and r2 or perplexity where they apply.

    Attributes:
        task: Calls the model on a batch.
        loss: The run's loss.
        decision: How to interpret outputs and targets, for example as logits and class labels.
        metrics: Metrics besides loss and accuracy.
        place: Label of the round and the evaluation set, for error messages.
        is_pooled: Whether to return the metrics' states, for pooling over the clients' test sets.
    """

    task: Task
    loss: Loss
    decision: Decision
    metrics: CustomMetrics
    place: str
    is_pooled: bool = False

    def score(self, model: nn.Module, batches: Iterable[Any], sizes: list[int]) -> ClientScore:
        """Evaluate a model on all batches.

        `sizes` are the batch sizes, which weight the losses of a `forward` that returns a scalar.
        """
        pairs = (self.task.compute_tensors(model, batch) for batch in batches)
        if self.loss is take_scalar_loss:
            values = [float(self.loss(*pair)) for pair in pairs]
            # A hook may pass only some of the batches.
            mean = np.average(values, weights=sizes if len(sizes) == len(values) else None)
            return ClientScore({"loss": float(mean), "accuracy": None}, {})
        first = next(pairs)
        if self._needs_accumulation(first, len(sizes)):
            score = self._score_in_parts(chain([first], pairs))
        else:
            score = self._score_together([first, *pairs])
        _, first_targets = first
        return score._replace(values=add_perplexity(score.values, self.loss, first_targets))

    def _interpret_outputs(self, pair: OutputAndTargets) -> Evaluated:
        """Combine a batch's outputs and targets with the rule that derives predictions."""
        return prepare_outputs_for_metrics(self.decision, self.loss, *pair)

    def _compute_loss(self, pair: OutputAndTargets) -> Tensor:
        output, targets = pair
        return call_in_at_least_float32(self.loss, output, targets.clone())

    def _needs_accumulation(self, first_batch: OutputAndTargets, num_batches: int) -> bool:
        """Return whether to accumulate scores per batch, as all outputs may not fit in memory."""
        output, targets = first_batch
        # `forward` may have flattened the sequences.
        is_mean = is_mean_over_tokens(self.loss, targets[None]) or type(self.loss) is CrossEntropy
        if not is_mean or not can_compute_from_counts(self.metrics.metrics.values()):
            return False
        rule = self._interpret_outputs(first_batch).rule
        if rule is None or rule.axis is None or targets.dim() == output.dim():
            return False
        is_plain = is_mean_over_tokens(self.loss, targets) and not self.metrics.metrics
        return is_plain or num_batches > compute_max_batch_size(output.numel())

    def _score_in_parts(self, pairs: Iterable[OutputAndTargets]) -> ClientScore:
        """Accumulate the scores batch by batch, without holding all outputs in memory."""
        counts = MetricCounts(self.metrics.metrics.values())

        def score_part(pair: OutputAndTargets) -> ChunkScores:
            part = self._interpret_outputs(pair)
            if self.metrics.metrics:
                counts.add(part)
            scored = score_predictions(lambda *_: self._compute_loss(pair), part, NO_METRICS, "")
            return ChunkScores(*scored, sum_target_weights(self.loss, pair[1]))

        values, count = combine_chunk_scores(map(score_part, pairs))
        metric_values = self.metrics.compute_all_with(counts.compute, self.place)
        return build_client_score(values | metric_values, count)

    def _score_together(self, pairs: list[OutputAndTargets]) -> ClientScore:
        """Concatenate the outputs and targets of all batches, and score them at once."""
        if len({(output.shape[1:], targets.shape[1:]) for output, targets in pairs}) > 1:
            return self._score_unequal_batches(pairs)
        outputs, targets = zip(*pairs, strict=True)
        pair = torch.cat(outputs), torch.cat(targets)
        whole = self._interpret_outputs(pair)
        scores, count = score_predictions(
            lambda *_: self._compute_loss(pair), whole, self.metrics, self.place
        )
        states = self.metrics.compute_states(whole) if self.is_pooled else {}
        return build_client_score(add_r2(scores, whole), count, **states)

    def _score_unequal_batches(self, pairs: list[OutputAndTargets]) -> ClientScore:
        """Score batches of unequal shapes; a metric that ignores padding gets whole examples."""
        parts = [*map(self._interpret_outputs, pairs)]
        batches = RaggedBatchConcatenator(parts)
        flat = batches.flat
        scores, count = score_predictions(
            lambda *_: self._join_losses(pairs, parts), flat, NO_METRICS, ""
        )
        scores = add_r2(scores, flat)
        if scores.get("r2") is not None:
            self.metrics.warn_of_unequal_batches("r2", _FLATTENING_EFFECT)
        states = {}
        for name in self.metrics:
            joined = self._join_for_metric(name, batches)
            scores |= self.metrics.compute_one(name, joined, self.place)
            if self.is_pooled:
                states |= self.metrics.compute_states(joined, name)
        return build_client_score(scores, count, **states)

    def _join_for_metric(self, name: str, batches: RaggedBatchConcatenator) -> Evaluated:
        """Join batches of unequal shapes in the form that suits a metric: padded or flattened."""
        metric = self.metrics.metrics[name]
        flat = batches.flat
        has_classes = flat.rule is not None and flat.rule.axis is not None
        is_per_target = type(metric) is AUROC or can_compute_from_counts([metric])
        if (has_classes and is_per_target) or not flat.is_defined:
            return flat
        if (padded := batches.pad_if_invariant(partial(compute_metric_scores, metric))) is not None:
            return padded
        self.metrics.warn_of_unequal_batches(name, _FLATTENING_EFFECT)
        return flat

    def _join_losses(self, pairs: list[OutputAndTargets], parts: list[Evaluated]) -> Tensor:
        """Return the loss of the whole set if possible, or else its mean over the batches."""
        is_cross_entropy = is_standard_cross_entropy(self.loss)
        if is_cross_entropy and getattr(self.loss, "reduction", "mean") == "mean":
            weights = [sum_target_weights(self.loss, targets) for _, targets in pairs]
        else:
            raw_parts = [
                part._replace(outputs=output, targets=targets)
                for part, (output, targets) in zip(parts, pairs, strict=True)
            ]
            raw = RaggedBatchConcatenator(raw_parts)
            padded = raw.pad_if_invariant(lambda one: {"loss": float(self._compute_loss(one[:2]))})
            if padded:
                return self._compute_loss(padded[:2])
            self.metrics.warn_of_unequal_batches("the loss", "is a mean over the batches")
            weights = [len(output) for output, _ in pairs]
        total = 0.0
        for pair, part, weight in zip(pairs, parts, weights, strict=True):
            scores, _ = score_predictions(
                lambda *_, pair=pair: self._compute_loss(pair), part, NO_METRICS, ""
            )
            if weight:
                total += weight * (scores["loss"] or 0.0)
        return torch.tensor(total / (sum(weights) or 1), dtype=torch.float64)


@torch.no_grad()
def score_with_custom_forward(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    examples: Examples,
    batch_size: int,
    seed: int,
    metrics: CustomMetrics = NO_METRICS,
    error_label: str = "",
    return_metric_states: bool = False,
) -> ClientScore:
    """Evaluate a model that has a custom forward function or structured batches, such as dicts.

    `objective.task`, which calls the model on a batch, must be set. With `return_metric_states`,
    the result has the metrics' states, for pooling over clients. The other arguments are those of
    `try_score_in_chunks`.
    """
    assert objective.task is not None
    names = metrics.list_score_names(*metrics)
    if not len(examples.x):
        return ClientScore(dict.fromkeys(("loss", "accuracy", *names)), {})
    if not all(bool(one.isfinite().all()) for one in leaves((x, parts.personal))):
        return ClientScore(dict.fromkeys(("loss", *names), nan) | {"accuracy": None}, {})
    model = _build_eval_module(objective, x, parts)
    batches = split_evaluation_batches(
        objective.task, to_example_set(objective, examples), batch_size
    )
    scorer = BatchScorer(
        task=objective.task,
        loss=objective.loss,
        decision=objective.decision,
        metrics=metrics,
        place=error_label,
        is_pooled=return_metric_states,
    )
    with objective.drawn_from(torch.tensor(seed, device=x.device)), use_torch_seed_for_other_rngs():
        score = scorer.score(model, batches, batches.sizes)
    if "perplexity" not in metrics.metrics:
        # The caller derives the perplexity from the loss, which may be a mean over several models.
        score.values.pop("perplexity", None)
    return score


def _build_eval_module(objective: Objective, x: Tensor, parts: LocalParts) -> nn.Module:
    """Build a module in eval mode with copies of x [P] and `parts`; frozen weights are shared."""
    model = copy_model_sharing_parameters(objective.evaluated)
    with use_train_mode(model):
        x, parts = tree_map(torch.clone, (x, parts))
        ModelTensors(model).assign(objective.layout.tensors_by_name(x, parts, objective.aligned))
    return model


def to_example_set(objective: Objective, examples: Examples) -> ExampleSet:
    """Wrap all examples in an `ExampleSet`, from which batches can be read."""
    return ExampleSet(Source(*examples, objective.scale), np.arange(len(examples.x)))


def build_client_score(scores: Scores, count: AccuracyCounts, /, **states: Any) -> ClientScore:
    """Bundle a client's metric values with the statistics that pool them over clients.

    `count` holds the numbers of correct and of all predictions, which pool the accuracy. `states`
    holds the additive state of each other metric, by name.
    """
    if count.counted:
        states["accuracy"] = count._asdict()
    return ClientScore(scores, states)


class RaggedBatchConcatenator:
    """Concatenates the outputs and targets of evaluation batches that differ in shape.

    Batches of sequences may differ in length, for example. `padded` pads them to one shape, and
    `flat` reshapes them to one row per target, such as a token.
    """

    def __init__(self, parts: list[Evaluated]) -> None:
        self._parts = parts

    @cached_property
    def flat(self) -> Evaluated:
        """All batches with one row for each target."""
        batches = [_flatten_batch(part) for part in self._parts]
        outputs = torch.cat([batch.outputs for batch in batches])
        targets = torch.cat([batch.targets for batch in batches])
        return batches[-1]._replace(outputs=outputs, targets=targets)

    @cached_property
    def padded(self) -> Evaluated | None:
        """All batches with one row for each example; None if no target can mark the padding."""
        if (padding := self._find_padding()) is None:
            return None
        outputs = _pad_and_concatenate([part.outputs for part in self._parts], 0)
        targets = _pad_and_concatenate([part.targets for part in self._parts], padding)
        if not any((part.targets == padding).any() for part in self._parts):
            # Code that has never met this target may index by it, which is fatal on a GPU.
            outputs = outputs.cpu()
            targets = targets.cpu()
        return self._parts[0]._replace(outputs=outputs, targets=targets)

    def pad_if_invariant(self, function: Callable[[Evaluated], Scores]) -> Evaluated | None:
        """Return the padded batches; None if padding changes a function's scores on any batch."""
        if (padded := self.padded) is None:
            return None
        sizes = [len(part.targets) for part in self._parts]
        padded_outputs = padded.outputs.split(sizes)
        padded_targets = padded.targets.split(sizes)
        has_value = False
        for part, outputs, targets in zip(self._parts, padded_outputs, padded_targets, strict=True):
            before = _try_metric(function, part)
            after = _try_metric(function, part._replace(outputs=outputs, targets=targets))
            if before.keys() != after.keys():
                return None
            if not all(isclose(before[key], after[key], rel_tol=1e-5) for key in before):
                return None
            has_value |= bool(before)
        return padded if has_value else None

    def _find_padding(self) -> int | None:
        """Return a target value that scores ignore, preferably the batches' padding; or None."""
        forms = {(part.rule, part.outputs.dim(), part.targets.dim()) for part in self._parts}
        rule = self._parts[0].rule
        if rule is None or len(forms) > 1 or not self._parts[0].targets.dtype.is_signed:
            return None
        lowest = min(int(part.targets.min()) for part in self._parts if part.targets.numel())
        if lowest < rule.lowest:
            return lowest
        return TORCH_IGNORE_INDEX if rule.ignored is None else rule.ignored


def _try_metric(function: Callable[[Evaluated], Scores], batch: Evaluated) -> dict[str, float]:
    """Return a metric's scores on a batch, except None and NaN; {} if it raises an error."""
    try:
        scores = function(batch)
    except Exception:  # Functions of users may raise anything.
        return {}
    return {key: value for key, value in scores.items() if value is not None and not isnan(value)}


def _pad_and_concatenate(tensors: list[Tensor], value: int) -> Tensor:
    """Concatenate tensors after padding the end of every axis but the first."""
    sizes = [len(one) for one in tensors]
    shape = map(max, zip(*(one.shape[1:] for one in tensors), strict=True))
    padded = tensors[0].new_full((sum(sizes), *shape), value)
    for rows, one in zip(padded.split(sizes), tensors, strict=True):
        rows[tuple(map(slice, one.shape))] = one
    return padded


def _flatten_batch(batch: Evaluated) -> Evaluated:
    """Reshape a batch's outputs and targets to one row per target, such as a token or a pixel.

    Raises:
        HookError: The outputs are not class scores, and do not have one value per target.
    """
    output, targets, rule, _ = batch
    if rule is not None and rule.axis is not None:
        if targets.shape == output.shape:
            targets = convert_targets_to_labels(output, targets, rule)
        output = output.movedim(rule.axis, -1)
        rule = rule._replace(axis=1)
    elif output.numel() != targets.numel():
        raise HookError(
            "the outputs of two batches differ in shape, and have no entry for each target;"
            " let forward return the loss, and compute other scores in a fedlocal.ModelMetric"
        )
    output = output.reshape(targets.numel(), -1).squeeze(1)
    return batch._replace(outputs=output, targets=targets.flatten(), rule=rule)
