"""The default evaluation of a `fedlocal.Method`: loss and metrics of a classifier or regressor."""

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor

from fedlocal.methods.errors import MethodError
from fedlocal.objective.network.forward import Task
from fedlocal.objective.widening import call_widened, widen
from fedlocal.rounds.evaluations.batch_scores import score_batches
from fedlocal.rounds.evaluations.extra_metrics import OwnMetrics
from fedlocal.rounds.evaluations.scoring import (
    ClientScore,
    Scores,
)


@dataclass
class Scoring:
    """The settings of one call of `evaluate`, whose signature has only the model and the batches.

    Attributes:
        task: Calls the model on a batch.
        sizes: The number of examples in each batch.
        loss: The run's loss.
        metrics: The run's metrics.
        place: Round and set, for messages about metrics that fail.
        score: The result of the default evaluation, once it has run.
    """

    task: Task
    sizes: list[int]
    loss: Callable[..., Tensor]
    metrics: OwnMetrics
    place: str
    score: ClientScore | None = None


SCORING = ContextVar[Scoring]("scoring")


class WidenedLoss(partial[Tensor]):
    """A loss, with its attributes, that computes in float32 on outputs of fewer bits."""

    def __call__(self, *arguments: Any, **options: Any) -> Tensor:
        """Return the loss."""
        loss = partial(self.func, **{name: widen(one) for name, one in options.items()})
        return call_widened(loss, *arguments) if arguments else loss()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.func, name)


def evaluate_batches(model: Any, batches: Iterable[Any]) -> Scores:
    """Return loss, accuracy and the run's metrics on all batches; r2 or perplexity if defined."""
    if (scoring := SCORING.get(None)) is None:
        raise MethodError("the default evaluate needs the run's loss; call it only from evaluate")
    scoring.score = score_batches(
        scoring.task, model, batches, scoring.sizes, scoring.loss, scoring.metrics, scoring.place
    )
    return dict(scoring.score.values)
