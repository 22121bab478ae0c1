"""Gradient accumulation: compute a batch's gradient from micro-batches, one at a time."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch, StepGradient
from fedlocal.objective.randomness.random_stream import KeyedStream
from fedlocal.objective.widening import widen_to_float32
from fedlocal.vectors.trees import Tree, is_absent, leaves, take, tree_map, unflatten_like

# With gradient accumulation, a batch of more tokens than this is read one micro-batch at a time.
_TOKENS_AT_ONCE = 1 << 20
# A batch of up to this many times `micro_batch` examples is not split into micro-batches.
_MAX_UNSPLIT_FACTOR = 16


class MicroBatchSource(NamedTuple):
    """The examples of a batch, which can be read one micro-batch at a time.

    Attributes:
        size: Number of examples.
        read: Maps a slice of the batch to the (inputs, targets) of those examples.
        weight: Maps a slice of the batch to the total weight of its targets in the loss, as a
            scalar. Without class weights, this is the number of non-ignored targets.
    """

    size: int
    read: Callable[[slice], tuple[Tensor, Tensor]]
    weight: Callable[[slice], Tensor]


def needs_micro_batches(batch_size: int, micro_batch_size: int | None) -> bool:
    """Return whether a batch is so large that it is automatically split into micro-batches.

    This holds above 16 times `micro_batch_size`, and never if `micro_batch_size` is None.
    """
    return micro_batch_size is not None and batch_size > _MAX_UNSPLIT_FACTOR * micro_batch_size


def count_micro_batches(
    batch_size: int, accumulation_steps: int, micro_batch_size: int | None
) -> int:
    """Return the number of micro-batches into which a batch is split for gradient accumulation.

    This is normally the user's setting `accumulation_steps`. A batch of more than 16 times
    `micro_batch_size` examples gets enough parts that none exceeds `micro_batch_size`, unless that
    is None.
    """
    if micro_batch_size is None or not needs_micro_batches(batch_size, micro_batch_size):
        return accumulation_steps
    return max(accumulation_steps, -(-batch_size // micro_batch_size))


def exceeds_token_read_limit(sequence_count: int, sequence_length: int) -> bool:
    """Return whether a batch has several sequences and too many tokens (2^20) to read at once."""
    return sequence_count > max(1, _TOKENS_AT_ONCE // sequence_length)


def iterate_sequence_index_blocks(
    batch: Batch, rows: slice, sequence_length: int
) -> Iterator[tuple[Tensor, Tree]]:
    """Yield (example indices, padding mask) for the slice `rows` of a batch, block by block.

    A block covers about 2^18 tokens, which bounds the memory needed to read its sequences.
    """
    indices, mask = take((batch.indices, batch.mask), rows)
    size = max(1, _TOKENS_AT_ONCE // 4 // sequence_length)
    return (take((indices, mask), slice(at, at + size)) for at in range(0, len(indices), size))


def accumulate_gradients(
    gradient_fn: Callable[[Tensor, Tensor, Batch], StepGradient],
    examples: MicroBatchSource,
    batch: Batch,
    micro_batch_count: int,
) -> StepGradient:
    """Compute a batch's gradient and loss as a weighted mean over its micro-batches.

    Each micro-batch is weighted by the total weight of its non-ignored targets.

    Args:
        gradient_fn: Computes the gradient of a micro-batch from its inputs, targets and `Batch`. It
            must not change the model's buffers.
        examples: The examples of the batch.
        batch: The batch, with its padding mask and random key.
        micro_batch_count: Number of micro-batches; capped at the number of examples.
    """
    micro_batch_count = min(micro_batch_count, examples.size)
    # With a single key, dropout would drop the same units in every micro-batch.
    keys = () if is_absent(batch.key) else KeyedStream(batch.key).draw_bits((micro_batch_count,))

    total_count = examples.weight(slice(None))
    dtypes = list[torch.dtype]()

    def compute_weighted(index: int, rows: slice) -> StepGradient:
        indices, mask = take((batch.indices, batch.mask), rows)
        grad = gradient_fn(*examples.read(rows), Batch(indices, mask, key=take(keys, index)))
        dtypes[:] = [one.dtype for one in leaves(grad)]
        grad = tree_map(widen_to_float32, grad)
        weight = examples.weight(rows).to(grad.shared.dtype) / total_count
        # A mean over no target may be NaN.
        return tree_map(lambda one: torch.where(weight > 0, weight * one, 0.0), grad)

    first, *others = enumerate(split_evenly(examples.size, micro_batch_count))
    total = compute_weighted(*first)
    for part in others:
        total = tree_map(torch.add, total, compute_weighted(*part))
    return unflatten_like(total, map(Tensor.to, leaves(total), dtypes, strict=True))


def split_evenly(count: int, parts: int) -> Iterator[slice]:
    """Yield `parts` consecutive slices of `count` items whose sizes differ by at most one."""
    return (slice(at * count // parts, (at + 1) * count // parts) for at in range(parts))
