"""Assignment of examples to clients, and their mini-batches.

`mini_batches.py` draws them, `runtime/padded.py` pads batches of different sizes, and
`objective/objective.py` applies the mask.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.arrays import check_finite
from fedlocal.data.examples import check_alike, examples, one_each
from fedlocal.data.mini_batches import batch_quotas, draw_batches, draw_pairs, draw_poisson
from fedlocal.data.pixels import Pixels
from fedlocal.data.ties import Ties
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.rng import Purpose, generators


class PreparedClients(list[Any]):
    """Examples of each client, with what was taken from them to prepare them.

    Attributes:
        learnt: See `Dataset.learnt`.
        ties: Those of the examples of all clients, one client after the other; or None.
    """

    def __init__(
        self, clients: Iterable[Any], learnt: tuple[str, ...], ties: Ties | None = None
    ) -> None:
        super().__init__(clients)
        self.learnt, self.ties = learnt, ties


@dataclass(frozen=True, eq=False)
class Clients:
    """A pool of examples and each client's share of it.

    Attributes:
        x: All examples, [n, ...].
        y: All targets, [n, ...].
        chunks: For each client, index arrays into the pool. A mini-batch is drawn from every one
            of them in proportion; most partitions have one chunk a client.
        counts: Weight of each client by example count, [K]; an example that m clients hold
            contributes 1 / m to each.
        pixels: Meaning of the bytes of x; None where x holds numbers.
        here: Ids of the clients whose examples are in this process; those of others are
            placeholders. None for all.
        names: Name of each client; None where they have none.
        learnt: What was taken exactly from the examples to prepare them; see `Dataset.learnt`.
        ties: Groups and times of the pool, by which clients set examples aside; or None.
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
                    f"client {client} holds no example of its own; take fewer clients, or a"
                    " partition with min_size of at least 1"
                )
        if not _are_within(self._indices(), len(self.x)):
            each = (_are_within(self.examples(client), len(self.x)) for client in range(len(self)))
            client = next(client for client, fine in enumerate(each) if not fine)
            raise ValueError(f"client {client} holds indices outside 0..{len(self.x) - 1}")

    @classmethod
    def of(cls, clients: Iterable[Any]) -> "Clients":
        """Clients from what each of them holds.

        Args:
            clients: For each client a pair (x [n_i, ...], y [n_i, ...]) of tensors or numpy arrays,
                a map-style torch Dataset of items (x, y), or a list of such items; see
                `fedlocal.data.examples`.

        Raises:
            ValueError: What one client holds cannot be used, or does not fit what the others hold.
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

    def _indices(self) -> IntArray:
        """Return the indices of all chunks; those of an array that clients share are there once."""
        every = [chunk for chunks in self.chunks for chunk in chunks]
        return np.concatenate([*dict(zip(map(id, every), every, strict=True)).values()])

    @cached_property
    def held(self) -> IntArray:
        """Indices of the examples that anyone holds, sorted."""
        # Marking is faster than sorting, and many may be held by several.
        marked = np.zeros(len(self.x), dtype=bool)
        marked[self._indices()] = True
        return np.flatnonzero(marked)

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
        """Return the examples in a mini-batch of each client that is in this process, by id."""
        widths = self.widths(batch_size)[self.present]
        return dict(zip(self.present.tolist(), widths.tolist(), strict=True))

    def batch_quotas(self, client: int, batch_size: int | None) -> list[int]:
        """Return the sizes of a client's mini-batch by pool; see `fedlocal.data.mini_batches`."""
        return batch_quotas(self.chunks[client], batch_size)

    def epochs(self, batch_size: int | None) -> FloatArray:
        """Return the local steps of one pass of each client, [K]: held / examples in a batch."""
        return self.sizes / self.widths(batch_size)

    def epoch(self, client: int, batch_size: int | None) -> float:
        """Return the local steps of one pass of a client."""
        return float(self.sizes[client] / sum(self.batch_quotas(client, batch_size)))

    def examples(self, client: int) -> IntArray:
        """Return the pool indices of all that a client holds, [n_i]."""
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
        """Return the `batches` of each of these clients, with these numbers of steps, [S]."""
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
        """Return two mini-batches for each step, without a common example; see `draw_pairs`."""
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
        """Return mini-batches that each example joins independently, see `draw_poisson`."""
        return [
            draw_poisson(self.examples(client), count, batch_size, rng)
            for client, count, rng in _draws(members, steps, seed, round_index)
        ]


def _draws(
    members: IntArray, steps: IntArray, seed: int, round_index: int
) -> Iterator[tuple[int, int, np.random.Generator]]:
    """Yield each member with its steps and the generator of its batches."""
    ids = members.tolist()
    return zip(
        ids, steps.tolist(), generators(seed, Purpose.BATCHES, ids, round_index), strict=True
    )


def _are_within(indices: IntArray, count: int) -> bool:
    return bool(indices.min() >= 0 and indices.max() < count)
