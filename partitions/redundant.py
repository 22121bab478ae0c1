"""RI-SGD's redundancy: every client also stores a part of its neighbors' data.

Sharing a fraction mu of the dataset reduces the drift of local models between synchronizations, and
keeps the data of a client that drops out available at others. The costs are storage and, since a
batch is drawn from every chunk, gradients.

Every example is held by at least 1 + floor(mu K) clients for every base: from mu = 1 / K on the
data survive the loss of any one client, from mu = 2 / K that of any two.

    Haddadpour, Kamani, Mahdavi, Cadambe. Trading Redundancy for Communication. 2019.
    https://proceedings.mlr.press/v97/haddadpour19a.html

Paper symbol -> name here: p -> num_clients, D_j -> own chunk of client j, mu -> mu.

Differences from the paper: its chunks have one size, so that whole following chunks copy every
example equally often. Here a base may be uneven, and clients then exchange copies of examples held
too often for examples held too rarely.
"""

from collections import Counter
from collections.abc import Callable
from itertools import chain

import numpy as np
from numpy.typing import ArrayLike

from ._assignment import split_evenly_with_caps
from ._validation import check_at_least
from .iid import iid
from .partition import IntArray, Partition, set_redundancy


def redundant(
    labels: ArrayLike,
    num_clients: int,
    seed: int,
    mu: float = 0.25,
    base: Callable[[ArrayLike, int, int], Partition] = iid,
    min_size: int = 10,
) -> Partition:
    """Partition with overlap: each client also holds copies of a fraction `mu` of the dataset.

    This builds the overlapping partition of RI-SGD, in which clients also store copies of other
    clients' data. Chunk j is the set of examples that the disjoint scheme `base` gives to client j.

    Client j copies the whole chunks j+1, j+2, ... cyclically, and a random subset of the last chunk
    that it needs. It copies round(mu * n) of the n examples, or more if that is necessary to copy
    every example floor(mu * num_clients) times, but at most all examples of the other clients. If
    the chunks differ in size, copies of over-replicated examples are replaced with copies of
    under-replicated examples. The result stores about num_clients * mu * n indices.

    Args:
        labels: Class of each example, [n], or another column that `base` takes.
        num_clients: Number of clients.
        seed: Random seed. The same seed gives the same split.
        mu: Redundant fraction of the whole dataset, 0 <= mu < 1.
        base: A disjoint scheme, for example functools.partial(dirichlet, alpha=0.5).
        min_size: Not used, since redundancy only makes clients larger; accepted as in the other
            schemes. `base` applies its own.

    Returns:
        The partition; `chunks` holds each client's own chunk first, then the whole following ones,
        then the rest, which is merged into the previous chunk if it is smaller than half a mean
        chunk. Every example is held by at least 1 + floor(mu * num_clients) clients.

    Raises:
        ValueError: mu outside [0, 1), `base` is not disjoint, or `base` raises it.

    Reference: Haddadpour, Kamani, Mahdavi, Cadambe. Trading Redundancy for Communication. 2019.
    https://proceedings.mlr.press/v97/haddadpour19a.html

    >>> split = redundant(np.zeros(8, dtype=int), num_clients=4, seed=0, mu=3 / 8)
    >>> [[len(chunk) for chunk in chunks] for chunks in split.chunks]
    [[2, 2, 1], [2, 2, 1], [2, 2, 1], [2, 2, 1]]
    """
    check_at_least("min_size", min_size, 0)
    if not 0 <= mu < 1:
        raise ValueError(
            f"mu must be in [0, 1), got {mu}; it is the redundant fraction of the whole dataset"
        )
    base_partition = base(labels, num_clients, seed)
    total = sum(map(len, base_partition))
    if total != np.asarray(labels).size:
        raise ValueError(
            f"base must give every example to exactly one client, got {total} indices for "
            f"{np.asarray(labels).size} examples; use a disjoint scheme such as partitions.iid"
        )
    # Not base's stream: the sub-samples must not depend on how the base drew its examples.
    rng = np.random.default_rng([seed, 1])
    # 0.29 * 100 is less than 29 in floating point; mu < 1 must not be rounded up to 1.
    copies = min(int(mu * num_clients + 1e-9), num_clients - 1)
    # The number of examples that each client copies; a large client may find fewer.
    sizes = np.array([len(chunk) for chunk in base_partition], dtype=np.int64)
    needed = int(split_evenly_with_caps(total - sizes, copies * total).max())
    extra = max(round(mu * total), needed)
    client_chunks = [
        _collect_client_chunks(base_partition, client, extra, rng) for client in range(num_clients)
    ]
    balanced_chunks = _enforce_min_copies(client_chunks, base_partition, copies, rng)
    partition = Partition.from_chunks(
        _merge_small_last_chunk(groups, total, num_clients) for groups in balanced_chunks
    )
    # A user's base may return a list.
    partition.num_filled = getattr(base_partition, "num_filled", 0)
    return set_redundancy(partition, mu)


def _collect_client_chunks(
    base_partition: Partition, client: int, num_to_copy: int, rng: np.random.Generator
) -> list[IntArray]:
    """List a client's own chunk, and then what it copies from each of the next clients in turn.

    It copies at most `num_to_copy` examples. The last chunk is subsampled if it does not fit.
    """
    chunks = [base_partition[client]]
    for other in range(client + 1, client + len(base_partition)):
        if num_to_copy == 0:
            break
        chunk = base_partition[other % len(base_partition)]
        if len(chunk) > num_to_copy:
            chunk = np.sort(rng.choice(chunk, num_to_copy, replace=False))
        if len(chunk):
            chunks.append(chunk)
            num_to_copy -= len(chunk)
    return chunks


def _enforce_min_copies(
    client_chunks: list[list[IntArray]],
    base_partition: Partition,
    min_copies: int,
    rng: np.random.Generator,
) -> list[list[IntArray]]:
    """Replace surplus copies of examples so that every example has at least `min_copies` copies.

    The original does not count as a copy. `client_chunks` has each client's own chunk first. In the
    result, every client keeps its size and that chunk.
    """
    # Count the copies of each example. Whole chunks are shared arrays, so each is counted once.
    counts = np.zeros(sum(map(len, base_partition)), dtype=np.min_scalar_type(len(base_partition)))
    copies_by_chunk = Counter(id(group) for groups in client_chunks for group in groups[1:])
    for chunk in base_partition:
        counts[chunk] = copies_by_chunk[id(chunk)]
    base_ids = set(map(id, base_partition))
    for group in chain.from_iterable(client_chunks):
        if id(group) not in base_ids:
            counts[group] += 1

    lacking = np.flatnonzero(counts < min_copies)
    balanced_chunks = []
    # One pass is enough. After it, a client has no surplus copy or holds all examples that lack a
    # copy. An example with a surplus copy is held by more clients, its owner included, than an
    # example that lacks a copy. So one of these clients lacks the latter, and could have swapped.
    for groups in client_chunks:
        balanced_chunks.append(_replace_surplus_copies(groups, lacking, counts, min_copies, rng))
        lacking = lacking[counts[lacking] < min_copies]
    return balanced_chunks


def _replace_surplus_copies(
    chunks: list[IntArray],
    under_replicated: IntArray,
    copy_counts: IntArray,
    min_copies: int,
    rng: np.random.Generator,
) -> list[IntArray]:
    """Replace one client's copies of over-replicated examples with under-replicated examples.

    `copy_counts` [n] is updated in place. The result has the client's own chunk, then the chunks
    that stay whole, and then all other examples as one.
    """
    if not len(under_replicated):
        return chunks
    is_held = np.zeros(len(copy_counts), dtype=bool)
    is_held[np.concatenate(chunks)] = True
    candidates = under_replicated[~is_held[under_replicated]]
    # Drop from the last groups, so that most of the others stay whole.
    surplus_by_chunk = [
        rng.permutation(group[copy_counts[group] > min_copies]) for group in chunks[1:]
    ]
    surplus = np.concatenate([*surplus_by_chunk, np.empty(0, dtype=np.int64)])
    num_swaps = min(len(surplus), len(candidates))
    if num_swaps == 0:
        return chunks
    dropped = surplus[len(surplus) - num_swaps :]
    added = rng.choice(candidates, num_swaps, replace=False)
    copy_counts[dropped] -= 1
    copy_counts[added] += 1
    is_held[dropped] = False
    whole_chunks = [group for group in chunks[1:-1] if is_held[group].all()]
    is_held[added] = True
    is_held[np.concatenate([chunks[0], *whole_chunks])] = False
    return [chunks[0], *whole_chunks, np.flatnonzero(is_held)]


def _merge_small_last_chunk(
    chunks: list[IntArray], num_examples: int, num_clients: int
) -> list[IntArray]:
    """Merge a client's last copied chunk into the previous copied one if it is too small.

    A mini-batch draws from every chunk, so the examples of a tiny chunk would be in every
    mini-batch. A chunk is too small below half of `num_examples / num_clients`.
    """
    if len(chunks) < 3 or 2 * num_clients * len(chunks[-1]) >= num_examples:
        return chunks
    return [*chunks[:-2], np.sort(np.concatenate(chunks[-2:]))]
