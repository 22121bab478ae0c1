"""The default evaluation of a `fedlocal.Method`: loss and metrics of a classifier or regressor."""

import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from fedlocal.methods.errors import MethodError
from fedlocal.objective.accuracy import Count, rule_of
from fedlocal.objective.checks.dry_run import BROADCAST, check_pairing
from fedlocal.objective.metrics import Evaluated
from fedlocal.objective.steps.target_weights import is_mean_over_tokens
from fedlocal.objective.widening import call_widened, widen
from fedlocal.rounds.evaluations.batched_metrics import compute_perplexity, is_token_likelihood
from fedlocal.rounds.evaluations.extra_metrics import OwnMetrics
from fedlocal.rounds.evaluations.scoring import (
    PartScores,
    Scores,
    compute_r2,
    score_predictions,
    sum_parts,
)

# Number of examples on which the shapes of outputs and targets are checked.
_PAIRED = 8


@dataclass
class Scoring:
    """The settings of one call of `evaluate`, whose signature has only the model and the batches.

    Attributes:
        loss: The run's loss.
        metrics: The run's metrics.
        place: Round and set, for messages about metrics that fail.
        count: The counts behind the accuracy, once the default evaluation has computed them.
    """

    loss: Callable[..., Tensor]
    metrics: OwnMetrics
    place: str
    count: Count | None = None


SCORING = ContextVar[Scoring]("scoring")


class WidenedLoss(partial[Tensor]):
    """A loss, with its attributes, that computes in float32 on outputs of fewer bits."""

    def __call__(self, *arguments: Any, **options: Any) -> Tensor:
        """Return the loss."""
        loss = partial(self.func, **{name: widen(one) for name, one in options.items()})
        return call_widened(loss, *arguments) if arguments else loss()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.func, name)


def run_model(model: Callable[..., Any], batch: Any) -> tuple[Any, Any]:
    """Return the model's output on a batch (inputs..., targets), and the targets.

    A single entry of inputs may be a tuple, list or dict of the model's arguments.
    """
    if not isinstance(batch, tuple | list) or len(batch) < 2:
        raise MethodError(
            f"a batch is a {type(batch).__name__}, and the default hooks need (inputs, targets);"
            " define train and evaluate for other batches"
        )
    *inputs, targets = batch
    if len(inputs) == 1 and isinstance(inputs[0], Mapping):
        return model(**inputs[0]), targets
    is_nested = len(inputs) == 1 and type(inputs[0]) in (tuple, list)
    return model(*(inputs[0] if is_nested else inputs)), targets


def score_batches(model: Callable[..., Any], batches: Iterable[Any]) -> Scores:
    """Return loss, accuracy and the run's metrics on all batches; r2 or perplexity if defined."""
    if (scoring := SCORING.get(None)) is None:
        raise MethodError("the default evaluate needs the run's loss; call it only from evaluate")
    pairs = _compute_outputs(model, batches)
    first = next(pairs)
    pairs, targets = chain([first], pairs), first[1]
    _check_shapes(scoring.loss, *first)
    if is_mean_over_tokens(scoring.loss, targets) and not scoring.metrics.metrics:
        # The outputs of a language model on a whole set would not fit into memory.
        parts = (_score_outputs(scoring, *pair) for pair in pairs)
        scores, scoring.count = sum_parts(PartScores(*part, part[1].counted) for part in parts)
    else:
        scores, scoring.count = _score_outputs(scoring, *_concatenate(pairs))
    if is_token_likelihood(scoring.loss, targets) and scores["loss"] is not None:
        return {"perplexity": compute_perplexity(scores["loss"])} | scores
    return scores


def _check_shapes(loss: Callable[..., Tensor], output: Tensor, targets: Tensor) -> None:
    """Refuse a loss that broadcasts [n, 1] against [n], as built-in methods do."""
    if output.shape == targets.shape or not targets.is_floating_point():
        return
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", BROADCAST)
            check_pairing(loss, output[:_PAIRED], targets[:_PAIRED])
    except ValueError as error:
        raise MethodError(str(error)) from error


def _compute_outputs(
    model: Callable[..., Any], batches: Iterable[Any]
) -> Iterator[tuple[Tensor, Tensor]]:
    for batch in batches:
        output, targets = run_model(model, batch)
        if not (isinstance(output, Tensor) and isinstance(targets, Tensor)):
            raise MethodError(
                f"the model's output is a {type(output).__name__} and the targets are a"
                f" {type(targets).__name__}, but the default evaluate scores tensors; define"
                " evaluate(self, model, batches) to return a dict of metrics"
            )
        yield output, targets


def _concatenate(pairs: Iterable[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    outputs, targets = zip(*pairs, strict=True)
    if len({output.shape[1:] for output in outputs}) > 1:
        raise MethodError(
            "the outputs of two batches differ in shape, and the default evaluate scores them"
            " together; define evaluate(self, model, batches) to return a dict of metrics"
        )
    return torch.cat(outputs), torch.cat(targets)


def _score_outputs(scoring: Scoring, output: Tensor, targets: Tensor) -> tuple[Scores, Count]:
    evaluated = Evaluated(output, targets, rule_of(output, targets, scoring.loss))
    scores, count = score_predictions(scoring.loss, evaluated, scoring.metrics, scoring.place)
    if not targets.is_floating_point():
        return scores, count
    columns = widen(output).reshape(len(output), -1), widen(targets).reshape(len(targets), -1)
    return {"r2": compute_r2(Evaluated(*columns, evaluated.rule))} | scores, count
