"""Draw a client's mini-batches from random permutations of its examples, or by Poisson sampling.

A client that holds at most `batch_size` examples uses all of them in every step; any other client
has batches of `batch_size`. Redundant chunks add to that, up to the cap of `clients.py`.
`runtime/groups.py` pads batches of different sizes, and `objective/steps/batch_loss.py` applies the
mask.
"""

from collections.abc import Sequence
from math import ceil, sqrt
from typing import Any

import numpy as np

from fedlocal.utils.arrays import IntArray, iterate_row_slices
from fedlocal.utils.checks import check_integer

# A pool of at least `LARGE_POOL_SIZE` examples is sampled without a full shuffle if the round uses
# at most 1 / `_MIN_POOL_TO_DRAW_RATIO` of the pool.
LARGE_POOL_SIZE = 1 << 16
_MIN_POOL_TO_DRAW_RATIO = 32

# Subsets of a client's examples that are sampled separately, each with its examples per batch.
Strata = list[tuple[IntArray, int]]

# Index arrays of one client; the first one is the client's own chunk.
Chunks = Sequence[IntArray]

# None takes full batches. A tuple has an entry for each client, and its entries are not all equal.
BatchSize = int | tuple[int, ...] | None


def draw_batches(
    chunks: Chunks, steps: int, batch_size: int | None, cap: int | None, rng: np.random.Generator
) -> IntArray:
    """Draw the mini-batches of one client's round, [steps, b], as indices of the examples.

    `chunks` are the client's arrays of example indices, each of which contributes to every batch in
    proportion to its size. Each is shuffled and cut into whole batches as often as needed, dropping
    the remainder, so that a batch never holds an example twice.
    """
    if len(chunks) == 1 and batch_size is not None and batch_size < len(chunks[0]):
        return chunks[0][_draw_shuffled_batches(rng, len(chunks[0]), batch_size, steps)]
    columns = []
    for pool, quota in plan_batches(chunks, batch_size, cap):
        if quota == len(pool):
            # The examples stay in order, and `rng` is not used.
            positions = np.broadcast_to(np.arange(quota), (steps, quota))
        else:
            positions = _draw_shuffled_batches(rng, len(pool), quota, steps)
        columns.append(pool[positions])
    return columns[0] if len(columns) == 1 else np.concatenate(columns, axis=1)


def draw_batch_pairs(
    chunks: Chunks,
    steps: int,
    batch_size: int | None,
    cap: int | None,
    rng: np.random.Generator,
    min_size: int = 1,
) -> IntArray:
    """Draw two disjoint mini-batches for each step, [steps, 2 b].

    Both batches have b examples and are interleaved, so padding at the end of a row is at the end
    of both. A client with fewer examples than two batches splits all of them at random in every
    step, and leaves one out if their number is odd. If either batch would get fewer than `min_size`
    examples, both batches hold all examples.
    """
    all_rows = np.concatenate(chunks)
    if len(all_rows) < 2 * min_size:
        return np.broadcast_to(np.repeat(all_rows, 2), (steps, 2 * len(all_rows)))
    columns = [
        pool[_draw_shuffled_batches(rng, len(pool), 2 * quota, steps)]
        for pool, quota in plan_batch_pairs(chunks, batch_size, cap)
    ]
    return interleave_batch_pairs(columns)


def plan_batches(chunks: Chunks, batch_size: int | None, cap: int | None) -> Strata:
    """Decide from which examples a client samples a mini-batch, and how many from each stratum.

    Chunks are index arrays: first the client's own examples, then any copies from other clients.
    The first gives `batch_size` examples, or all if it has fewer. The others add to that in
    proportion to their sizes, so that redundancy costs compute as in RI-SGD. A chunk that would
    give less than one example is merged with the previous one. A `batch_size` of None takes all
    examples. A batch that would exceed `cap` has `cap` examples, in the same proportions.
    """
    return _limit_strata(_merge_chunks_into_strata(chunks, batch_size), chunks, cap)


def plan_batch_pairs(chunks: Chunks, batch_size: int | None, cap: int | None) -> Strata:
    """Decide from which examples a client samples two disjoint mini-batches per step.

    `chunks` are the client's arrays of example indices. If the first is too small for two batches,
    or `batch_size` is None, each batch gets half of all examples. Neither batch exceeds `cap`. A
    stratum's quota is the number of its examples in each of the two batches.
    """
    if batch_size is None or 2 * batch_size > len(chunks[0]):
        all_rows = np.concatenate(chunks)
        return _limit_strata([(all_rows, len(all_rows) // 2)], chunks, cap)
    pools = _merge_chunks_into_strata(chunks, batch_size)
    return _limit_strata([(pool, min(quota, len(pool) // 2)) for pool, quota in pools], chunks, cap)


def interleave_batch_pairs(indices_by_subset: list[IntArray]) -> IntArray:
    """Combine sampled example indices into two interleaved mini-batches per step, [steps, 2 b].

    `indices_by_subset` has one array [steps, 2 q] per subset of a client's examples, with q indices
    for the first batch followed by q for the second. In the result, the first batch has the even
    positions and the second batch the odd positions.
    """
    steps = len(indices_by_subset[0])
    both = np.concatenate([column.reshape(steps, 2, -1) for column in indices_by_subset], axis=2)
    return both.swapaxes(1, 2).reshape(steps, -1)


def _limit_strata(strata: Strata, chunks: Chunks, cap: int | None) -> Strata:
    """Return `strata` if their batch fits `cap`, or else strata of `chunks` that fill the cap."""
    if cap is None or sum(quota for _, quota in strata) <= cap:
        return strata
    return _divide_batch_among_chunks(chunks, cap)


def _divide_batch_among_chunks(chunks: Chunks, width: int) -> Strata:
    """Return strata that give a batch of `width` examples, and sample all examples at one rate.

    Rounding each chunk's share of the batch would omit or overweight the small chunks. Instead, a
    chunk with a share of 2.5 gives 2 examples from four fifths of its examples. Its last fifth
    joins the remainders of the other chunks in one stratum, which fills the batch.

    >>> strata = _divide_batch_among_chunks([np.arange(1), np.arange(1, 6)], 3)
    >>> [(rows.tolist(), quota) for rows, quota in strata]
    [([1, 2, 3, 4], 2), ([0, 5], 1)]
    """
    sizes = np.array([len(chunk) for chunk in chunks], dtype=np.int64)
    quotas = width * sizes // sizes.sum()
    # Rounding the running total keeps the errors from adding up in the last stratum.
    ends = (quotas.cumsum() * sizes.sum() + width // 2) // width
    cuts = np.diff(ends, prepend=0).tolist()
    heads = [chunk[:cut] for chunk, cut in zip(chunks, cuts, strict=True)]
    rest = np.concatenate([chunk[cut:] for chunk, cut in zip(chunks, cuts, strict=True)])
    strata = [*zip(heads, quotas.tolist(), strict=True), (rest, width - int(quotas.sum()))]
    return [(rows, quota) for rows, quota in strata if quota]


def _merge_chunks_into_strata(chunks: Chunks, batch_size: int | None) -> Strata:
    """Group a client's index arrays (`chunks`) into strata: subsets that are sampled separately.

    Every stratum is sampled at the rate `batch_size / len(chunks[0])`, at most 1; None takes all
    examples. A chunk too small to give one example per batch joins the previous stratum.
    """
    primary, *redundant = chunks
    if batch_size is None or batch_size >= len(primary):
        return [(chunk, len(chunk)) for chunk in (primary, *redundant)]
    pools = [[primary]]
    for chunk in redundant:
        if batch_size * len(chunk) < len(primary):
            pools[-1].append(chunk)
        else:
            pools.append([chunk])
    share = batch_size / len(primary)
    joined = [pool[0] if len(pool) == 1 else np.concatenate(pool) for pool in pools]
    return [(pool, min(len(pool), int(share * len(pool) + 0.5))) for pool in joined]


def _draw_shuffled_batches(
    rng: np.random.Generator, num_examples: int, batch_size: int, steps: int
) -> IntArray:
    """Cut random permutations of 0..size-1 into `steps` mini-batches of `batch_size` indices each.

    The incomplete batch at the end of each permutation is dropped.
    """
    count = steps * batch_size
    if num_examples >= LARGE_POOL_SIZE and _MIN_POOL_TO_DRAW_RATIO * count <= num_examples:
        # Draw uniformly and drop repetitions. Half of the draws are spare; the probability of more
        # repetitions is below 1e-50.
        drawn = rng.integers(num_examples, size=2 * count + 20)
        _, first = np.unique(drawn, return_index=True)
        return drawn[np.sort(first)[:count]].reshape(steps, batch_size)
    per_pass = num_examples // batch_size
    orders = np.empty((-(-steps // per_pass), num_examples), dtype=np.int64)
    orders[:] = np.arange(num_examples)
    # This gives the same numbers as one call of `rng.permutation` per row.
    rng.permuted(orders, axis=1, out=orders)
    return orders[:, : per_pass * batch_size].reshape(-1, batch_size)[:steps]


def draw_poisson_batches(
    example_indices: IntArray, steps: int, batch_size: int | None, rng: np.random.Generator
) -> tuple[IntArray, IntArray]:
    """Draw mini-batches by Poisson sampling: each example is included independently.

    `example_indices` are the client's example indices, and `batch_size` is the expected batch size.

    Returns:
        Example indices [steps, b], where each row has the sampled batch followed by padding; and
        the actual and the expected batch size of each step, [steps, 2].
    """
    count = len(example_indices)
    expected = min(batch_size or count, count)
    draws = (
        part.start + np.flatnonzero(rng.random(part.stop - part.start) < expected / count)
        for part in iterate_row_slices(steps * count)
    )
    # The m sampled examples and their steps are both [m], sorted by step and then by example.
    step, sampled = np.divmod(np.concatenate([*draws]), count)
    sizes = np.bincount(step, minlength=steps)
    # Batches of nearly all rounds have this width, so that a step is traced once.
    usual_width = min(count, ceil(expected + 4 * sqrt(expected)))
    width = max(usual_width, int(sizes.max()))

    # Pad each batch with the lowest indices that are not in it.
    is_sampled = np.zeros((steps, width), dtype=bool)
    is_sampled[step[sampled < width], sampled[sampled < width]] = True
    unsampled_first = np.argsort(is_sampled, axis=1, kind="stable")
    order = np.empty_like(unsampled_first)
    is_real = np.arange(width) < sizes[:, None]
    order[is_real] = sampled
    order[~is_real] = unsampled_first[~is_real[:, ::-1]]
    return example_indices[order], np.stack([sizes, np.full(steps, expected)], axis=1)


def is_per_client_batch_size(batch_size: Any) -> bool:
    """Return whether `batch_size` lists sizes per client, rather than one size for all."""
    is_sequence = isinstance(batch_size, Sequence) and not isinstance(batch_size, str | bytes)
    return is_sequence or getattr(batch_size, "ndim", 0) > 0


def list_batch_sizes(batch_size: Any) -> list[int]:
    """Return the numbers in a `batch_size`, with 0 for full batches.

    >>> list_batch_sizes(None), list_batch_sizes(8), list_batch_sizes((8, 32))
    ([0], [8], [8, 32])
    """
    return [*map(int, batch_size)] if is_per_client_batch_size(batch_size) else [batch_size or 0]


def check_batch_size(batch_size: Any) -> None:
    """Raise ValueError unless a `batch_size` is None, a count or a list of positive counts."""
    if is_per_client_batch_size(batch_size) and len(batch_size):
        advice = "; for a full batch, give at least the client's number of examples"
        for place, size in enumerate(batch_size):
            check_integer(f"batch_size[{place}]", size, 1, advice)
    elif batch_size is not None:
        check_integer("batch_size", batch_size, 0, "; 0 takes the full batch")


def assign_batch_sizes(batch_size: Any, num_clients: int) -> BatchSize:
    """Return the batch sizes of `num_clients` clients, repeating a shorter list cyclically.

    If all sizes are equal, the result is that one number, or None for full batches.

    Raises:
        ValueError: There are more sizes than clients.

    >>> assign_batch_sizes([8, 32], 3), assign_batch_sizes([8, 8], 3)
    ((8, 32, 8), 8)
    """
    sizes = list_batch_sizes(batch_size)
    if len(sizes) > num_clients:
        raise ValueError(
            f"batch_size has {len(sizes)} entries, and the run has K={num_clients}; give at most"
            " one size for each client"
        )
    if len(set(sizes)) == 1:
        return sizes[0] or None
    return tuple(sizes[client % len(sizes)] for client in range(num_clients))


def get_client_batch_size(batch_size: BatchSize, client: int) -> int | None:
    """Return the batch size of one client."""
    return batch_size[client] if isinstance(batch_size, tuple) else batch_size


def find_smallest_batch_size(batch_size: BatchSize) -> int:
    """Return the smallest batch size of any client; 0 if the clients use full batches.

    The simulated step time `Clock.seconds_per_step` refers to a batch of this size.
    """
    return min(list_batch_sizes(batch_size))
