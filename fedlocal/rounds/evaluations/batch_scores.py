"""Score a model batch by batch, for a `fedlocal.Method` and for batches of any structure."""

from collections.abc import Callable, Iterable
from itertools import chain
from math import nan
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.lazy.sources import ExampleSet, OrderedBatches, Source
from fedlocal.objective import Objective
from fedlocal.objective.accuracy import Count, rule_of
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.layout import ModelTensors
from fedlocal.objective.metrics import Evaluated
from fedlocal.objective.network.evaluation_state import copy_modules, training_mode
from fedlocal.objective.network.forward import Task, take_scalar_loss
from fedlocal.objective.steps.target_weights import (
    has_known_weights,
    is_mean_over_tokens,
    target_weights,
)
from fedlocal.objective.widening import widen
from fedlocal.rounds.evaluations.batched_metrics import compute_perplexity, is_token_likelihood
from fedlocal.rounds.evaluations.extra_metrics import NO_METRICS, OwnMetrics
from fedlocal.rounds.evaluations.scoring import (
    ClientScore,
    Examples,
    PartScores,
    Scores,
    compute_r2,
    score_predictions,
    sum_parts,
)
from fedlocal.utils.hook_error import HookError
from fedlocal.vectors.global_rng import follow_torch_seed
from fedlocal.vectors.trees import leaves, tree_map

Loss = Callable[..., Tensor]


def score_batches(
    task: Task,
    model: nn.Module,
    batches: Iterable[Any],
    sizes: list[int],
    loss: Loss,
    metrics: OwnMetrics,
    place: str,
) -> ClientScore:
    """Return loss, accuracy and `metrics` on all batches, and r2 or perplexity if defined.

    The loss is computed once on all outputs. A scalar from `forward`, and the loss of outputs with
    unequal shapes, is the mean over the batches, weighted by their `sizes` or counted targets.
    """
    pairs = (task.compute_tensors(model, batch) for batch in batches)
    if loss is take_scalar_loss:
        values = [float(loss(*pair)) for pair in pairs]
        # A hook may pass only some of the batches.
        mean = np.average(values, weights=sizes if len(sizes) == len(values) else None)
        return ClientScore({"loss": float(mean), "accuracy": None}, {})
    first = next(pairs)
    if is_mean_over_tokens(loss, first[1]) and not metrics.metrics:
        # The outputs of a language model on a whole set would not fit into memory.
        parts = (Evaluated(*pair, rule_of(*pair, loss)) for pair in chain([first], pairs))
        scored = (score_predictions(loss, part, metrics, place) for part in parts)
        score = attach_count(*sum_parts(PartScores(*one, one[1].counted) for one in scored))
    else:
        score = _score_together([first, *pairs], loss, metrics, place)
    if is_token_likelihood(loss, first[1]) and (value := score.values["loss"]) is not None:
        return score._replace(values={"perplexity": compute_perplexity(value)} | score.values)
    return score


def _score_together(
    pairs: list[tuple[Tensor, Tensor]], loss: Loss, metrics: OwnMetrics, place: str
) -> ClientScore:
    outputs, targets = zip(*pairs, strict=True)
    if len({output.shape[1:] for output in outputs}) > 1:
        whole, mean = _join_unequal(pairs, loss)
        scores, count = score_predictions(lambda *_: mean, whole, metrics, place)
    else:
        pair = torch.cat(outputs), torch.cat(targets)
        whole = Evaluated(*pair, rule_of(*pair, loss))
        scores, count = score_predictions(loss, whole, metrics, place)
    if whole.targets.is_floating_point():
        columns = (widen(one).reshape(len(one), -1) for one in whole[:2])
        scores = {"r2": compute_r2(Evaluated(*columns, rule=whole.rule))} | scores
    return attach_count(scores, count, **metrics.states(whole))


@torch.no_grad()
def score_task(
    objective: Objective,
    x: Tensor,
    parts: LocalParts,
    examples: Examples,
    batch_size: int,
    seed: int,
    metrics: OwnMetrics = NO_METRICS,
    place: str = "",
) -> ClientScore:
    """Return `score_batches` for a built-in method whose objective has a task; see `score`."""
    assert objective.task is not None
    if not len(examples.x):
        return ClientScore(dict.fromkeys(("loss", "accuracy", *metrics)), {})
    if not all(bool(one.isfinite().all()) for one in leaves((x, parts.personal))):
        return ClientScore(dict.fromkeys(("loss", *metrics), nan) | {"accuracy": None}, {})
    model = copy_modules(objective.evaluated)
    with training_mode(model):
        ModelTensors(model).put(
            objective.layout.tensors_by_name(*tree_map(torch.clone, (x, parts)))
        )
    rows = ExampleSet(Source(*examples, objective.scale), np.arange(len(examples.x)))
    batches = OrderedBatches(rows, batch_size, objective.rowwise)
    with objective.drawn_from(torch.tensor(seed, device=x.device)), follow_torch_seed():
        return score_batches(
            objective.task, model, batches, batches.sizes, objective.loss, metrics, place
        )


def _join_unequal(pairs: list[tuple[Tensor, Tensor]], loss: Loss) -> tuple[Evaluated, Tensor]:
    """Return batches of unequal shapes as one row for each target, and their mean loss."""
    rows, total, weight, rule = list[tuple[Tensor, Tensor]](), 0.0, 0.0, None
    for output, targets in pairs:
        rule = rule_of(output, targets, loss)
        value = score_predictions(loss, Evaluated(output, targets, rule), NO_METRICS, "")[0]["loss"]
        share = (
            float(target_weights(loss, targets).sum()) if has_known_weights(loss) else len(output)
        )
        total, weight = total + share * (value or 0.0), weight + share
        if rule is not None and rule.axis is not None:
            output, rule = output.movedim(rule.axis, -1), rule._replace(axis=1)
        elif output.numel() != targets.numel():
            raise HookError(
                "the outputs of two batches differ in shape, and have no entry for each target;"
                " let forward return the loss"
            )
        rows.append((output.reshape(targets.numel(), -1).squeeze(1), targets.flatten()))
    output, targets = map(torch.cat, zip(*rows, strict=True))
    return Evaluated(output, targets, rule), torch.tensor(
        total / (weight or 1), dtype=torch.float64
    )


def attach_count(scores: Scores, count: Count, /, **states: Any) -> ClientScore:
    """Return scores with the states of their metrics, including that of the accuracy."""
    return ClientScore(scores, states | {"accuracy": count._asdict()} if count.counted else states)
