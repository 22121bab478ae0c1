"""Assign examples to clients, and draw the clients' mini-batches.

A client that holds at most `batch_size` examples uses all of them in every step; any other client
has batches of `batch_size`, and more where it holds redundant chunks. `runtime/padded.py` pads
batches of different sizes, and `objective/objective.py` applies the mask.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from math import ceil, sqrt
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.arrays import check_finite
from fedlocal.data.examples import check_alike, examples, one_each
from fedlocal.data.pixels import Pixels
from fedlocal.data.split_constraints import Ties
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.row_indices import BLOCK, blocks
from fedlocal.vectors.rng import Purpose, generators

# Index arrays of one client; the first one is the client's own chunk.
Chunks = Sequence[IntArray]
# A pool of so many examples is not shuffled for a round that uses one in `RARE` of them or fewer.
LARGE_POOL = 1 << 16
RARE = 32


class PreparedClients(list[Any]):
    """The examples of each client, with the statistics that their preprocessing used.

    Attributes:
        learnt: See `Dataset.learnt`.
        ties: Groups and times of the examples of all clients, client by client; or None.
    """

    def __init__(
        self, clients: Iterable[Any], learnt: tuple[str, ...], ties: Ties | None = None
    ) -> None:
        super().__init__(clients)
        self.learnt, self.ties = learnt, ties


@dataclass(frozen=True, eq=False)
class Clients:
    """The training examples of all clients: one shared pool, and each client's indices into it.

    Attributes:
        x: All examples, [n, ...].
        y: All targets, [n, ...].
        chunks: For each client, index arrays into the pool. A mini-batch is drawn from every chunk
            in proportion to its size. Most partitions have one chunk per client.
        counts: Weight of each client by example count, [K]; an example that m clients hold
            contributes 1 / m to each.
        pixels: Normalization of x if x holds uint8 images; otherwise None.
        here: Ids of the clients whose examples are in this process; the examples of other clients
            are placeholders. None means all clients.
        names: Name of each client; None if the clients have no names.
        learnt: Exact statistics of the examples that preprocessing used; see `Dataset.learnt`.
        ties: Group and time of each example, which the clients' held-out splits respect; or None.
    """

    x: Tensor
    y: Tensor
    chunks: tuple[tuple[IntArray, ...], ...]
    counts: NDArray[np.float64]
    pixels: Pixels | None = None
    here: tuple[int, ...] | None = None
    names: tuple[str, ...] | None = None
    learnt: tuple[str, ...] = ()
    ties: Ties | None = None

    def __post_init__(self) -> None:
        """Raise ValueError for NaN, bytes that do not fit `pixels`, or indices outside the pool."""
        if self.pixels is not None:
            self.pixels.check(self.x)
        if len(self.x) != len(self.y):
            raise ValueError(f"the pool has {len(self.x)} inputs and {len(self.y)} targets")
        check_finite(self.x, "x of the pool")
        check_finite(self.y, "y of the pool")
        self._check_chunks()

    def _check_chunks(self) -> None:
        if len(self.chunks) == 0 or len(self.counts) != len(self.chunks):
            raise ValueError(
                f"there are {len(self.counts)} counts for {len(self.chunks)} clients; one for each"
                " is needed, and at least one client"
            )
        for client, chunks in enumerate(self.chunks):
            if not chunks or len(chunks[0]) == 0:
                raise ValueError(
                    f"client {client} holds no example of its own; use fewer clients, or a"
                    " partition with min_size of at least 1"
                )
        if not all(_are_within(part, len(self.x)) for part in self._indices()):
            each = (_are_within(self.examples(client), len(self.x)) for client in range(len(self)))
            client = next(client for client, fine in enumerate(each) if not fine)
            raise ValueError(f"client {client} holds indices outside 0..{len(self.x) - 1}")

    @classmethod
    def of(cls, clients: Iterable[Any]) -> "Clients":
        """Build `Clients` from the examples of each client.

        Args:
            clients: For each client a pair (x [n_i, ...], y [n_i, ...]) of tensors or numpy arrays,
                a map-style torch Dataset of items (x, y), or a list of such items; see
                `fedlocal.data.examples`.

        Raises:
            ValueError: A client's examples are invalid, or incompatible with those of other
                clients.
        """
        given = one_each(clients)
        names = [f"client {i}" for i in range(len(given))]
        pairs = [examples(each, name) for each, name in zip(given, names, strict=True)]
        check_alike(pairs, names)
        sizes = np.array([len(x) for x, _ in pairs])
        parts = np.split(np.arange(sizes.sum()), np.cumsum(sizes)[:-1])
        return cls(
            x=torch.cat([x for x, _ in pairs]),
            y=torch.cat([y for _, y in pairs]),
            chunks=tuple((part,) for part in parts),
            counts=sizes.astype(np.float64),
            learnt=clients.learnt if isinstance(clients, PreparedClients) else (),
            ties=clients.ties if isinstance(clients, PreparedClients) else None,
        )

    def __len__(self) -> int:
        """K, the number of clients."""
        return len(self.chunks)

    def _indices(self) -> Iterator[IntArray]:
        """Yield the indices of all chunks: large chunks without a copy, and small ones joined.

        An array that several clients share is yielded once.
        """
        every = [chunk for chunks in self.chunks for chunk in chunks]
        distinct = [*dict(zip(map(id, every), every, strict=True)).values()]
        parts = np.cumsum([*map(len, distinct)]) // BLOCK
        cuts = np.flatnonzero(np.diff(parts, prepend=-1, append=-1))
        for low, high in pairwise(cuts.tolist()):
            # Only the first chunk of a part can be larger than a block.
            yield distinct[low]
            if others := distinct[low + 1 : high]:
                yield np.concatenate(others)

    @property
    def held(self) -> IntArray:
        """Sorted indices of the examples that any client holds; not cached, to save memory."""
        return np.flatnonzero(held_mask(self))

    @cached_property
    def sizes(self) -> IntArray:
        """Number of examples that each client holds, [K]."""
        return np.array([sum(map(len, chunks)) for chunks in self.chunks])

    @cached_property
    def _with_several_chunks(self) -> list[int]:
        return [client for client, chunks in enumerate(self.chunks) if len(chunks) > 1]

    @property
    def present(self) -> IntArray:
        """Ids of the clients whose examples are in this process."""
        return np.arange(len(self)) if self.here is None else np.array(self.here, dtype=np.int64)

    def widths(self, batch_size: int | None) -> IntArray:
        """Return the number of examples in a mini-batch of each client, [K]."""
        if batch_size is None:
            return self.sizes
        widths = np.minimum(self.sizes, batch_size)
        for client in self._with_several_chunks:
            widths[client] = sum(self.batch_quotas(client, batch_size))
        return widths

    def batch_widths(self, batch_size: int | None) -> dict[int, int]:
        """Return the mini-batch size of each client that is in this process, by client id."""
        widths = self.widths(batch_size)[self.present]
        return dict(zip(self.present.tolist(), widths.tolist(), strict=True))

    def batch_quotas(self, client: int, batch_size: int | None) -> list[int]:
        """Return the examples that each chunk gives to a mini-batch; small chunks are merged."""
        return batch_quotas(self.chunks[client], batch_size)

    def epochs(self, batch_size: int | None) -> FloatArray:
        """Return the local steps per epoch of each client, [K]: examples / mini-batch size."""
        return self.sizes / self.widths(batch_size)

    def epoch(self, client: int, batch_size: int | None) -> float:
        """Return the number of local steps in one epoch of a client."""
        return float(self.sizes[client] / sum(self.batch_quotas(client, batch_size)))

    def examples(self, client: int) -> IntArray:
        """Return the pool indices of all examples that a client holds, [n_i]."""
        return np.concatenate(self.chunks[client])

    def batches(
        self, client: int, steps: int, batch_size: int | None, seed: int, round_index: int
    ) -> IntArray:
        """Return the pool indices of the mini-batches of one client's round, [steps, b]."""
        members = np.array([client]), np.array([steps])
        return self.cohort_batches(*members, batch_size, seed, round_index)[0]

    def cohort_batches(
        self,
        members: IntArray,
        steps: IntArray,
        batch_size: int | None,
        seed: int,
        round_index: int,
    ) -> list[IntArray]:
        """Return the `batches` of each client in `members`, for its number of `steps`, [S]."""
        return [
            draw_batches(self.chunks[client], count, batch_size, rng)
            for client, count, rng in _draws(members, steps, seed, round_index)
        ]

    def cohort_pairs(
        self,
        members: IntArray,
        steps: IntArray,
        batch_size: int | None,
        seed: int,
        round_index: int,
        least: int = 1,
    ) -> list[IntArray]:
        """Return two disjoint mini-batches for each step; see `draw_pairs`."""
        return [
            draw_pairs(self.chunks[client], count, batch_size, rng, least)
            for client, count, rng in _draws(members, steps, seed, round_index)
        ]

    def poisson_batches(
        self,
        members: IntArray,
        steps: IntArray,
        batch_size: int | None,
        seed: int,
        round_index: int,
    ) -> list[tuple[IntArray, IntArray]]:
        """Return mini-batches drawn by Poisson sampling; see `draw_poisson`."""
        return [
            draw_poisson(self.examples(client), count, batch_size, rng)
            for client, count, rng in _draws(members, steps, seed, round_index)
        ]


def _draws(
    members: IntArray, steps: IntArray, seed: int, round_index: int
) -> Iterator[tuple[int, int, np.random.Generator]]:
    """Yield each cohort member with its number of steps and the RNG for its batches."""
    ids = members.tolist()
    return zip(
        ids, steps.tolist(), generators(seed, Purpose.BATCHES, ids, round_index), strict=True
    )


def _are_within(indices: IntArray, count: int) -> bool:
    return not len(indices) or bool(indices.min() >= 0 and indices.max() < count)


def batch_quotas(chunks: Chunks, batch_size: int | None) -> list[int]:
    """Return how many examples each pool of chunks contributes to one mini-batch.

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
        return chunks[0][_draw_shuffled_batches(rng, len(chunks[0]), batch_size, steps)]
    columns = [
        pool[_draw_batches(rng, len(pool), quota, steps)]
        for pool, quota in _pools(chunks, batch_size)
    ]
    return columns[0] if len(columns) == 1 else np.concatenate(columns, axis=1)


def draw_pairs(
    chunks: Chunks, steps: int, batch_size: int | None, rng: np.random.Generator, least: int = 1
) -> IntArray:
    """Draw two disjoint mini-batches for each step, [steps, 2 b].

    Both batches have b examples and are interleaved, so padding at the end of a row is at the end
    of both. A client with fewer examples than two batches splits all of them at random in every
    step, and leaves one out if their number is odd. If either batch would get fewer than `least`
    examples, both batches hold all examples.
    """
    every = np.concatenate(chunks)
    if len(every) < 2 * least:
        return np.broadcast_to(np.repeat(every, 2), (steps, 2 * len(every)))
    pools = [(every, len(every) // 2)]
    if batch_size is not None and 2 * batch_size <= len(chunks[0]):
        pools = [(pool, min(quota, len(pool) // 2)) for pool, quota in _pools(chunks, batch_size)]
    columns = [
        pool[_draw_shuffled_batches(rng, len(pool), 2 * quota, steps)].reshape(2 * steps, quota)
        for pool, quota in pools
    ]
    both = np.concatenate(columns, axis=1).reshape(steps, 2, -1)
    return both.swapaxes(1, 2).reshape(steps, -1)


def draw_poisson(
    examples: IntArray, steps: int, batch_size: int | None, rng: np.random.Generator
) -> tuple[IntArray, IntArray]:
    """Draw mini-batches by Poisson sampling: each example is included independently.

    Returns:
        Indices, [steps, b], where each row starts with its batch; and the actual and the expected
        batch size of each step, [steps, 2].
    """
    count = len(examples)
    expected = min(batch_size or count, count)
    draws = (
        part.start + np.flatnonzero(rng.random(part.stop - part.start) < expected / count)
        for part in blocks(steps * count)
    )
    step, joined = np.divmod(np.concatenate([*draws]), count)
    sizes = np.bincount(step, minlength=steps)
    # Batches of nearly all rounds have this width, so that a step is traced once.
    usual = min(count, ceil(expected + 4 * sqrt(expected)))
    order = _filled_up(step, joined, sizes, max(usual, sizes.max()))
    return examples[order], np.stack([sizes, np.full(steps, expected)], axis=1)


def _filled_up(step: IntArray, joined: IntArray, sizes: IntArray, width: int) -> IntArray:
    """Return the sampled examples of each step, padded with the first others, [steps, width].

    Args:
        step: Step of each sampled example, sorted, [m].
        joined: The sampled examples, increasing within a step, [m].
        sizes: Number of sampled examples in each step, [steps].
        width: At least the largest of the sizes.
    """
    joins = np.zeros((len(sizes), width), dtype=bool)
    joins[step[joined < width], joined[joined < width]] = True
    others = np.argsort(joins, axis=1, kind="stable")
    order, is_real = np.empty_like(others), np.arange(width) < sizes[:, None]
    order[is_real], order[~is_real] = joined, others[~is_real[:, ::-1]]
    return order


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


def _draw_batches(rng: np.random.Generator, size: int, quota: int, steps: int) -> IntArray:
    if quota == size:
        return np.broadcast_to(np.arange(size), (steps, size))
    return _draw_shuffled_batches(rng, size, quota, steps)


def _draw_shuffled_batches(rng: np.random.Generator, size: int, quota: int, steps: int) -> IntArray:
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

    The numbers are drawn uniformly, and repetitions are dropped.
    """
    # Half of the draws are spare; the probability of more repetitions is below 1e-50.
    drawn = rng.integers(size, size=2 * count + 20)
    _, first = np.unique(drawn, return_index=True)
    return drawn[np.sort(first)[:count]]


def held_mask(clients: Clients) -> NDArray[np.bool_]:
    """Return whether any client holds each example of the pool, [n]."""
    # Marking is faster than sorting, and several clients may hold the same examples.
    marked = np.zeros(len(clients.x), dtype=bool)
    for part in clients._indices():
        marked[part] = True
    return marked
