"""The assignment of examples to clients, and the cap on the batches of clients that hold copies.

Copies are sampled at the rate of a client's own examples, so without a cap a client with few of its
own would take all its copies in every step. The cap is 1.25 batch_size (1 + mu K) examples. The
chunks of `partitions.redundant` carry their mu; for other chunks with copies, it is inferred.

`batches.py` and `sequences.py` draw the mini-batches.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import count, pairwise
from math import inf
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.arrays import check_data_fits_in_memory, check_finite
from fedlocal.data.clients.batches import (
    BatchSize,
    Chunks,
    draw_batch_pairs,
    draw_batches,
    draw_poisson_batches,
    get_client_batch_size,
    plan_batches,
)
from fedlocal.data.dataset import Ties
from fedlocal.data.examples import (
    check_compatible_examples,
    examples_to_tensors,
    log_hf_column_selection,
    validate_client_datasets,
)
from fedlocal.data.pixels import Pixels
from fedlocal.utils.arrays import BLOCK, FloatArray, IntArray
from fedlocal.utils.spelling import accept_american_field_names
from fedlocal.vectors.rng import Purpose, iter_client_generators

# The ratio of the cap to the batch of a client whose own share is of average size.
_HEADROOM = 1.25

_AllChunks = tuple[tuple[IntArray, ...], ...]


class PreparedClients(list[Any]):
    """A list of each client's preprocessed examples, with metadata for privacy and splitting.

    Attributes:
        learnt: Phrases naming the exact statistics of the examples that preprocessing used, such as
            means. Differential privacy does not cover these.
        ties: The group (such as a patient) and time of each example, in client order, which
            held-out splits must respect; or None.
    """

    def __init__(
        self, clients: Iterable[Any], learnt: tuple[str, ...], ties: Ties | None = None
    ) -> None:
        super().__init__(clients)
        self.learnt = learnt
        self.ties = ties


@accept_american_field_names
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
        learnt: Phrases naming the exact statistics of the examples that preprocessing used, such as
            means. Differential privacy does not cover these.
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
        size = len(self.x)
        if all(_are_in_bounds(part, size) for part in _iterate_merged_index_arrays(self.chunks)):
            return
        for client, chunks in enumerate(self.chunks):
            if not _are_in_bounds(np.concatenate(chunks), size):
                raise ValueError(f"client {client} holds indices outside 0..{size - 1}")

    @classmethod
    def of(cls, clients: Iterable[Any]) -> Clients:
        """Build `Clients` from the examples of each client.

        Args:
            clients: For each client a pair (x [n_i, ...], y [n_i, ...]) of tensors or numpy arrays,
                a map-style torch Dataset of items (x, y), or a list of such items; see
                `fedlocal.data.examples`.

        Raises:
            ValueError: A client's examples are invalid, or incompatible with those of other
                clients.
        """
        datasets = validate_client_datasets(clients)
        names = [f"client {i}" for i in range(len(datasets))]
        log_hf_column_selection(datasets[0], names[0])
        pairs = [
            examples_to_tensors(each, name) for each, name in zip(datasets, names, strict=True)
        ]
        check_compatible_examples(pairs, names)
        sizes = np.array([len(x) for x, _ in pairs])
        check_data_fits_in_memory(
            "clients", int(sizes.sum()), sum(part[0].nbytes for part in pairs[0])
        )
        parts = np.split(np.arange(sizes.sum()), np.cumsum(sizes)[:-1])
        return cls(
            x=torch.cat([x for x, _ in pairs]),
            y=torch.cat([y for _, y in pairs]),
            chunks=tuple((part,) for part in parts),
            counts=sizes.astype(np.float64),
            learnt=clients.learnt if isinstance(clients, PreparedClients) else (),
            ties=clients.ties if isinstance(clients, PreparedClients) else None,
        )

    @cached_property
    def replication(self) -> float | None:
        """1 + mu K for clients that hold copies, which caps their batches; otherwise None."""
        mu = get_stated_mu(self)
        if mu is None:
            return _infer_replication(self)
        has_copies = any(len(chunks) > 1 for chunks in self.chunks)
        return 1 + mu * len(self) if has_copies and mu < inf else None

    def __len__(self) -> int:
        """K, the number of clients."""
        return len(self.chunks)

    @property
    def held_mask(self) -> NDArray[np.bool_]:
        """Mask of the examples that any client holds, [n]; not cached, to save memory."""
        # Marking is faster than sorting, and several clients may hold the same examples.
        marked = np.zeros(len(self.x), dtype=bool)
        for part in _iterate_merged_index_arrays(self.chunks):
            marked[part] = True
        return marked

    @property
    def held(self) -> IntArray:
        """Sorted indices of the examples that any client holds; not cached, to save memory."""
        return np.flatnonzero(self.held_mask)

    @cached_property
    def sizes(self) -> IntArray:
        """Number of examples that each client holds, [K]."""
        return np.array([sum(map(len, chunks)) for chunks in self.chunks])

    @cached_property
    def _multi_chunk_clients(self) -> list[int]:
        """Ids of the clients that hold more than one chunk."""
        return [client for client, chunks in enumerate(self.chunks) if len(chunks) > 1]

    @property
    def present(self) -> IntArray:
        """Ids of the clients whose examples are in this process."""
        return np.arange(len(self)) if self.here is None else np.array(self.here, dtype=np.int64)

    def widths(self, batch_size: BatchSize) -> IntArray:
        """Return the number of examples in a mini-batch of each client, [K]."""
        if batch_size is None:
            return self.sizes
        widths = np.minimum(self.sizes, batch_size)
        for client in self._multi_chunk_clients:
            widths[client] = sum(self.batch_quotas(client, batch_size))
        return widths

    def batch_quotas(self, client: int, batch_size: BatchSize) -> list[int]:
        """Return each chunk's number of examples per mini-batch; small chunks are merged."""
        strata = plan_batches(self.chunks[client], *self._get_size_and_cap(client, batch_size))
        return [quota for _, quota in strata]

    def epochs(self, batch_size: BatchSize) -> FloatArray:
        """Return the local steps per epoch of each client, [K]: examples / mini-batch size."""
        return self.sizes / self.widths(batch_size)

    def epoch(self, client: int, batch_size: BatchSize) -> float:
        """Return the number of local steps in one epoch of a client."""
        return float(self.sizes[client] / sum(self.batch_quotas(client, batch_size)))

    def examples(self, client: int) -> IntArray:
        """Return the pool indices of all examples that a client holds, [n_i]."""
        return np.concatenate(self.chunks[client])

    def batches(
        self, client: int, steps: int, batch_size: BatchSize, seed: int, round_index: int
    ) -> IntArray:
        """Return the pool indices of the mini-batches of one client's round, [steps, b]."""
        members = np.array([client])
        return self.cohort_batches(members, np.array([steps]), batch_size, seed, round_index)[0]

    def draw_round_batches(
        self, client: int, steps: int, batch_size: BatchSize, rng: np.random.Generator
    ) -> IntArray:
        """Draw the pool indices of one client's mini-batches for a round from `rng`, [steps, b]."""
        size, cap = self._get_size_and_cap(client, batch_size)
        return draw_batches(self.chunks[client], steps, size, cap, rng)

    def cohort_batches(
        self,
        members: IntArray,
        steps: IntArray,
        batch_size: BatchSize,
        seed: int,
        round_index: int,
    ) -> list[IntArray]:
        """Draw a round's mini-batches for each client in `members` [S], with its `steps` [S].

        Returns:
            For each member, indices into the pool of examples, [steps, b].
        """
        return [
            self.draw_round_batches(client, count, batch_size, rng)
            for client, count, rng in _zip_clients_with_batch_rngs(
                members, steps, seed, round_index
            )
        ]

    def cohort_pairs(
        self,
        members: IntArray,
        steps: IntArray,
        batch_size: BatchSize,
        seed: int,
        round_index: int,
        least: int = 1,
    ) -> list[IntArray]:
        """Draw two disjoint mini-batches per step for each client in `members`, [steps, 2 b].

        A client too small for two batches of `least` examples uses all its examples in both.
        """
        return [
            draw_batch_pairs(
                self.chunks[client], count, *self._get_size_and_cap(client, batch_size), rng, least
            )
            for client, count, rng in _zip_clients_with_batch_rngs(
                members, steps, seed, round_index
            )
        ]

    def poisson_batches(
        self,
        members: IntArray,
        steps: IntArray,
        batch_size: BatchSize,
        seed: int,
        round_index: int,
    ) -> list[tuple[IntArray, IntArray]]:
        """Draw a round's mini-batches by Poisson sampling, as DP-SGD requires.

        Returns:
            For each client in `members`, padded example indices [steps, b], and the actual and
            expected batch size of each step [steps, 2]; see `draw_poisson_batches`.
        """
        return [
            draw_poisson_batches(
                self.examples(client), count, get_client_batch_size(batch_size, client), rng
            )
            for client, count, rng in _zip_clients_with_batch_rngs(
                members, steps, seed, round_index
            )
        ]

    def _get_size_and_cap(
        self, client: int, batch_size: BatchSize
    ) -> tuple[int | None, int | None]:
        """Return a client's batch size, and the most examples that a batch may have with copies."""
        size = get_client_batch_size(batch_size, client)
        return size, compute_batch_cap(self, client, size)


def _zip_clients_with_batch_rngs(
    client_ids: IntArray, steps: IntArray, seed: int, round_index: int
) -> Iterator[tuple[int, int, np.random.Generator]]:
    """Yield (client id, local steps, random generator for mini-batches) for a round's clients."""
    ids = client_ids.tolist()
    rngs = iter_client_generators(seed, Purpose.BATCHES, ids, round_index)
    return zip(ids, steps.tolist(), rngs, strict=True)


def are_all_clients_remote(local_clients: Sequence[int] | None) -> bool:
    """Return whether a `Dataset.here` lists no local client, as on a deployment's server."""
    return local_clients == ()


class _MarkedChunks(_AllChunks):
    """Chunks with a stated mu, which is infinite for no cap. In a field, it survives `replace`."""

    mu: float


def compute_batch_cap(clients: Clients, client: int, batch_size: int | None) -> int | None:
    """Return the most examples in a mini-batch of a client with this `batch_size`, or None."""
    if not batch_size or len(clients.chunks[client]) == 1:
        return None
    replication = clients.replication
    # A whole number may be slightly smaller in floating point.
    return None if replication is None else int(_HEADROOM * batch_size * replication + 1e-9)


def inherit_batch_rule(chunks: _AllChunks, clients: Clients) -> _AllChunks:
    """Return `chunks` as a replacement for those of `clients`, with the same cap."""
    mu = get_stated_mu(clients)
    return chunks if mu is None else _mark_chunks(chunks, mu)


def has_capped_batches(clients: Clients, batch_size: BatchSize) -> bool:
    """Return whether the cap changes the batches of any client."""
    if not batch_size or clients.replication is None:
        return False
    uncapped = replace(clients, chunks=_mark_chunks(clients.chunks, inf))
    return bool((clients.widths(batch_size) != uncapped.widths(batch_size)).any())


def _mark_chunks(chunks: _AllChunks, mu: float) -> _AllChunks:
    marked = _MarkedChunks(chunks)
    marked.mu = mu
    return marked


def get_stated_mu(clients: Clients) -> float | None:
    """Return the mu with which `partitions.redundant` built the chunks; None for other chunks."""
    return getattr(clients.chunks, "mu", None)


def _infer_replication(clients: Clients) -> float | None:
    """Return 1 + mu K, where a client holds mu n copies of the n examples; None without copies."""
    own = np.array([len(chunks[0]) for chunks in clients.chunks])
    copies = clients.sizes - own
    if not copies.any():
        return None
    stored = int(clients.sizes.sum())
    distinct = int(np.count_nonzero(clients.held_mask))
    if stored == distinct:
        return None
    originals = min(distinct, int(own.sum()))
    holders, surplus = divmod(stored, originals)
    if surplus < len(clients):
        # To copy every example equally often, some clients may hold more than mu n copies.
        return holders
    # A client that holds all examples may have fewer than mu n copies.
    is_typical = (copies > 0) & (clients.sizes < distinct)
    typical_copies = copies[is_typical].mean() if is_typical.any() else copies.max()
    return 1 + len(clients) * _find_shortest_fraction(float(typical_copies), originals)


def _find_shortest_fraction(part: float, whole: int) -> float:
    """Return the fraction with the fewest decimals that gives `part` of `whole`, after rounding.

    >>> _find_shortest_fraction(287, 1437)
    0.2
    """
    fractions = (round(part / whole, decimals) for decimals in count())
    return next(fraction for fraction in fractions if abs(fraction * whole - part) <= 0.5)


def _iterate_merged_index_arrays(client_indices: Sequence[Chunks]) -> Iterator[IntArray]:
    """Yield the example indices of all clients in a few arrays, for fast vectorized scans.

    Each client has one or more index arrays. Small arrays are concatenated, and large ones are
    yielded without a copy. An array that several clients share is included once.
    """
    all_chunks = [chunk for chunks in client_indices for chunk in chunks]
    distinct = [*dict(zip(map(id, all_chunks), all_chunks, strict=True)).values()]
    parts = np.cumsum([*map(len, distinct)]) // BLOCK
    cuts = np.flatnonzero(np.diff(parts, prepend=-1, append=-1))
    for low, high in pairwise(cuts.tolist()):
        # Only the first chunk of a part can be larger than a block.
        yield distinct[low]
        if others := distinct[low + 1 : high]:
            yield np.concatenate(others)


def _are_in_bounds(indices: IntArray, count: int) -> bool:
    return not len(indices) or bool(indices.min() >= 0 and indices.max() < count)
