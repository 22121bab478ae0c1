"""Gradient of a batch from those of its parts, of which one at a time is in memory."""

from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch, StepGradient
from fedlocal.objective.random_stream import Stream
from fedlocal.vectors.trees import take, tree_map


def accumulated(
    gradient: Callable[[Tensor, Tensor, Batch], StepGradient],
    examples: Callable[[slice], tuple[Tensor, Tensor]],
    batch: Batch,
    counts: Tensor,
    parts: int,
) -> StepGradient:
    """Return the mean of gradient and loss over parts, weighted by the targets that count.

    Args:
        gradient: Function of a part's inputs, targets and batch; it changes no buffer.
        examples: Returns the inputs and the targets of some rows of the batch.
        batch: Its mask and key.
        counts: Weight of each example's targets in the loss, [B].
        parts: Number of parts, at most B.
    """
    # With one key all parts would drop the same units.
    keys = () if batch.key == () else Stream(batch.key).bits((parts,))

    total_count = counts.sum()

    def share(index: int, rows: slice) -> StepGradient:
        indices, mask = take((batch.indices, batch.mask), rows)
        found = gradient(*examples(rows), Batch(indices, mask, key=take(keys, index)))
        weight = counts[rows].sum().to(found.shared.dtype) / total_count
        # A mean over no target may be NaN.
        return tree_map(lambda one: torch.where(weight > 0, weight * one, 0.0), found)

    first, *others = enumerate(_slices(len(counts), parts))
    total = share(*first)
    for part in others:
        total = tree_map(torch.add, total, share(*part))
    return total


def _slices(count: int, parts: int) -> Iterator[slice]:
    """Yield consecutive parts whose sizes differ by at most one."""
    return (slice(at * count // parts, (at + 1) * count // parts) for at in range(parts))
