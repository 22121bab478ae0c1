"""Means over targets, summed batch by batch, for sets whose outputs would fill the memory.

A language model has a score for every word at every place: 200 MB for a text of 1024 tokens.
"""

from collections.abc import Iterator

from torch import Tensor

from fedlocal.objective import Objective
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.precision import comparable
from fedlocal.objective.rowwise_check import agree
from fedlocal.objective.target_weights import is_mean_over_tokens

# Numbers in the outputs of one part, unless a single example has more.
NUMBERS = 1 << 24


def has_perplexity(objective: Objective) -> bool:
    """Return whether the loss is the mean negative log-likelihood of the tokens of sequences."""
    loss, y = objective.loss, objective.y
    return y.dim() == 2 and is_mean_over_tokens(loss, y) and not getattr(loss, "label_smoothing", 0)


@comparable()
def parts_of(
    objective: Objective, x: Tensor, local: LocalParts, inputs: Tensor, batch_size: int
) -> Iterator[slice] | None:
    """Return the parts in which a set is scored; None if it is small, or must stay whole."""
    alone = objective.rowwise and not objective.random[1]
    if len(inputs) < 2 or not alone or not is_mean_over_tokens(objective.loss, objective.y):
        return None
    first = objective.output(x, local, inputs[:1], ())
    size = max(1, NUMBERS // first.numel())
    if len(inputs) <= size or first.dim() <= objective.y.dim():
        return None
    size = min(size, batch_size)
    # A model may look at the number of its examples, and change during a run.
    if first.isfinite().any() and not agree(
        first, objective.output(x, local, inputs[: max(size, 2)], ())[:1]
    ):
        return None
    return (slice(start, start + size) for start in range(0, len(inputs), size))
