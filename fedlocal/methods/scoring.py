"""The default evaluation of a `fedlocal.Method`: loss and metrics of a classifier or regressor."""

from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor

from fedlocal.methods.errors import MethodError
from fedlocal.objective.widening import call_in_at_least_float32, widen_to_float32
from fedlocal.rounds.evaluations.batch_scores import BatchScorer
from fedlocal.rounds.evaluations.scoring import ClientScore, Scores


@dataclass
class EvaluationContext:
    """The context that the default `Method.evaluate` needs in addition to the model and batches.

    Attributes:
        scorer: Computes the default scores.
        sizes: The number of examples in each batch.
        score: The result of the default evaluation, once it has run.
    """

    scorer: BatchScorer
    sizes: list[int]
    score: ClientScore | None = None


# The context of the `evaluate` call that is running.
CURRENT_EVALUATION = ContextVar[EvaluationContext]("evaluation")


class WidenedLoss(partial[Tensor]):
    """Wraps a loss so that low-precision inputs are upcast to float32; forwards its attributes."""

    def __call__(self, *arguments: Any, **options: Any) -> Tensor:
        """Return the loss."""
        loss = partial(self.func, **{name: widen_to_float32(one) for name, one in options.items()})
        return call_in_at_least_float32(loss, *arguments) if arguments else loss()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.func, name)


def evaluate_batches(model: Any, batches: Iterable[Any]) -> Scores:
    """Evaluate a model on all batches, as the default `Method.evaluate` does.

    Returns:
        The scores by name: the loss, the run's configured metrics, and accuracy, r2 or perplexity
        where they are defined.

    Raises:
        MethodError: No `evaluate` hook is running, so the run's loss and metrics are unknown.
    """
    if (evaluation := CURRENT_EVALUATION.get(None)) is None:
        raise MethodError("the default evaluate needs the run's loss; call it only from evaluate")
    evaluation.score = evaluation.scorer.score(model, batches, evaluation.sizes)
    return dict(evaluation.score.values)
