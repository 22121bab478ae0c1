"""Gradient accumulation: compute a batch's gradient from micro-batches, one at a time."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch, StepGradient
from fedlocal.objective.random_stream import Stream
from fedlocal.vectors.trees import take, tree_map


class Divisible(NamedTuple):
    """The examples of a batch, which can be read in parts.

    Attributes:
        size: Number of examples.
        read: Returns the inputs and the targets of some rows.
        weight: Returns the total weight that the targets of some rows have in the loss, [].
    """

    size: int
    read: Callable[[slice], tuple[Tensor, Tensor]]
    weight: Callable[[slice], Tensor]


def accumulated(
    gradient: Callable[[Tensor, Tensor, Batch], StepGradient],
    examples: Divisible,
    batch: Batch,
    parts: int,
) -> StepGradient:
    """Return the mean of gradient and loss over parts, weighted by the targets that count.

    Args:
        gradient: Function of a part's inputs, targets and batch; it changes no buffer.
        examples: The examples of the batch.
        batch: Its mask and key.
        parts: Number of parts, if there are as many examples.
    """
    parts = min(parts, examples.size)
    # With one key all parts would drop the same units.
    keys = () if batch.key == () else Stream(batch.key).bits((parts,))

    total_count = examples.weight(slice(None))

    def share(index: int, rows: slice) -> StepGradient:
        indices, mask = take((batch.indices, batch.mask), rows)
        found = gradient(*examples.read(rows), Batch(indices, mask, key=take(keys, index)))
        weight = examples.weight(rows).to(found.shared.dtype) / total_count
        # A mean over no target may be NaN.
        return tree_map(lambda one: torch.where(weight > 0, weight * one, 0.0), found)

    first, *others = enumerate(_slices(examples.size, parts))
    total = share(*first)
    for part in others:
        total = tree_map(torch.add, total, share(*part))
    return total


def _slices(count: int, parts: int) -> Iterator[slice]:
    """Yield consecutive parts whose sizes differ by at most one."""
    return (slice(at * count // parts, (at + 1) * count // parts) for at in range(parts))
