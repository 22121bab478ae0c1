"""Draws of the mini-batches of one client, as indices of its examples.

A client that holds at most `batch_size` examples uses all of them in every step; any other client
has batches of `batch_size`, and more where it holds redundant chunks.
"""

from collections.abc import Sequence
from math import ceil, sqrt

import numpy as np

from fedlocal.utils.arrays import IntArray

# Index arrays of one client; the first one is its own.
Chunks = Sequence[IntArray]
# A pool of so many examples is not shuffled for a round that uses one in `RARE` of them or fewer.
LARGE_POOL = 1 << 16
RARE = 32


def batch_quotas(chunks: Chunks, batch_size: int | None) -> list[int]:
    """Return the number of examples of each pool of chunks in one mini-batch.

    The first chunk gives `batch_size`, at most all of its examples; every further one gives in
    proportion to its size, so that redundancy costs compute as in RI-SGD. A chunk whose quota would
    be below one is merged with the chunk before. A `batch_size` of None takes all examples.
    """
    return [quota for _, quota in _pools(chunks, batch_size)]


def draw_batches(
    chunks: Chunks, steps: int, batch_size: int | None, rng: np.random.Generator
) -> IntArray:
    """Draw the mini-batches of one client's round, [steps, b], as indices of the examples.

    From each chunk: fresh permutations cut into whole batches, so that a batch never holds an
    example twice; the rest of a permutation is skipped.
    """
    if len(chunks) == 1 and batch_size is not None and batch_size < len(chunks[0]):
        return chunks[0][_shuffled(rng, len(chunks[0]), batch_size, steps)]
    columns = [
        pool[_cut(rng, len(pool), quota, steps)] for pool, quota in _pools(chunks, batch_size)
    ]
    return columns[0] if len(columns) == 1 else np.concatenate(columns, axis=1)


def draw_pairs(
    chunks: Chunks, steps: int, batch_size: int | None, rng: np.random.Generator, least: int = 1
) -> IntArray:
    """Draw two mini-batches without a common example for each step, [steps, 2 b].

    Both have b examples, which alternate: padding at the end of a row then is at the end of both. A
    client of fewer than two batches deals all of its examples out at random in every step, and
    leaves one out where their number is odd. Where either would get fewer than `least`, both have
    all of them.
    """
    every = np.concatenate(chunks)
    if len(every) < 2 * least:
        return np.broadcast_to(np.repeat(every, 2), (steps, 2 * len(every)))
    pools = [(every, len(every) // 2)]
    if batch_size is not None and 2 * batch_size <= len(chunks[0]):
        pools = [(pool, min(quota, len(pool) // 2)) for pool, quota in _pools(chunks, batch_size)]
    columns = [
        pool[_shuffled(rng, len(pool), 2 * quota, steps)].reshape(2 * steps, quota)
        for pool, quota in pools
    ]
    both = np.concatenate(columns, axis=1).reshape(steps, 2, -1)
    return both.swapaxes(1, 2).reshape(steps, -1)


def draw_poisson(
    examples: IntArray, steps: int, batch_size: int | None, rng: np.random.Generator
) -> tuple[IntArray, IntArray]:
    """Draw mini-batches that each example joins with one probability, independently of the others.

    Returns:
        Indices, [steps, b], of which the first of each row are its batch; the number of these and
        its expectation, [steps, 2].
    """
    count = len(examples)
    expected = min(batch_size or count, count)
    joins = rng.random((steps, count)) < expected / count
    sizes = joins.sum(1)
    # Batches of nearly all rounds have this width, so that a step is traced once.
    usual = min(count, ceil(expected + 4 * sqrt(expected)))
    order = np.argsort(~joins, axis=1, kind="stable")[:, : max(usual, sizes.max())]
    return examples[order], np.stack([sizes, np.full(steps, expected)], axis=1)


def _pools(chunks: Chunks, batch_size: int | None) -> list[tuple[IntArray, int]]:
    """Return the pools of a client's chunks, and the examples of each in a mini-batch."""
    own, *others = chunks
    if batch_size is None or batch_size >= len(own):
        return [(chunk, len(chunk)) for chunk in (own, *others)]
    pools = [[own]]
    for chunk in others:
        if batch_size * len(chunk) < len(own):
            pools[-1].append(chunk)
        else:
            pools.append([chunk])
    share = batch_size / len(own)
    joined = [pool[0] if len(pool) == 1 else np.concatenate(pool) for pool in pools]
    return [(pool, min(len(pool), int(share * len(pool) + 0.5))) for pool in joined]


def _cut(rng: np.random.Generator, size: int, quota: int, steps: int) -> IntArray:
    if quota == size:
        return np.broadcast_to(np.arange(size), (steps, size))
    return _shuffled(rng, size, quota, steps)


def _shuffled(rng: np.random.Generator, size: int, quota: int, steps: int) -> IntArray:
    """Return whole batches, [steps, quota], out of fresh permutations of 0..size-1."""
    if size >= LARGE_POOL and RARE * steps * quota <= size:
        return _first_of_order(rng, size, steps * quota).reshape(steps, quota)
    per_pass = size // quota
    orders = np.empty((-(-steps // per_pass), size), dtype=np.int64)
    orders[:] = np.arange(size)
    # The same numbers as a permutation for each row.
    rng.permuted(orders, axis=1, out=orders)
    return orders[:, : per_pass * quota].reshape(-1, quota)[:steps]


def _first_of_order(rng: np.random.Generator, size: int, count: int) -> IntArray:
    """Return the first numbers of a random order of 0..size-1, for a `count` far below `size`.

    They are those of a sequence of uniform numbers without the repeated ones.
    """
    # Half of them are spare: that more are repetitions has a probability below 1e-50.
    drawn = rng.integers(size, size=2 * count + 20)
    _, first = np.unique(drawn, return_index=True)
    return drawn[np.sort(first)[:count]]
