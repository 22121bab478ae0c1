"""The result of every scheme: the examples of each client, in groups (chunks).

Mini-batches are drawn from each group in proportion to its size. So a client that also stores a
neighbor's chunk has both in every mini-batch.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from typing import cast

import numpy as np
from numpy.typing import ArrayLike, NDArray

IntArray = NDArray[np.int64]


class Partition(tuple[IntArray, ...]):
    """A split of a dataset: a tuple with one sorted int64 array of example indices per client.

    Treat the arrays as read-only: clients that hold the same chunk share its array.

    Attributes:
        chunks: For each client, its indices divided into disjoint arrays (chunks). Each mini-batch
            is drawn from all chunks in proportion to their sizes. A client usually has one chunk;
            with `partitions.redundant`, copies of other clients' data are further chunks.
        num_filled: Number of clients that the scheme has filled up to its `min_size`.

    >>> Partition([[0, 2], [1, 3, 4]])
    Partition(2 clients, sizes 2 to 3)
    """

    chunks: tuple[tuple[IntArray, ...], ...]
    num_filled: int = 0

    def __new__(
        cls,
        indices: Iterable[ArrayLike],
        chunks: Iterable[Iterable[ArrayLike]] | None = None,
    ) -> Partition:
        """Check and store the arrays.

        Args:
            indices: Per client, the strictly increasing indices of its examples.
            chunks: Per client, its groups; by default a single group, the whole array.

        Raises:
            ValueError: An array is not strictly increasing integers, or the groups do not add up.
        """
        self = super().__new__(cls, map(_to_increasing_indices, indices))
        if chunks is None:
            self.chunks = tuple(zip(self, strict=True))
            return self
        # Redundant clients share the arrays of chunks, so each is checked once. The given object
        # is kept as well, so that its id stays unique.
        checked_by_id: dict[int, tuple[ArrayLike, IntArray]] = {}

        def check(group: ArrayLike) -> IntArray:
            if id(group) not in checked_by_id:
                checked_by_id[id(group)] = group, _to_increasing_indices(group)
            return checked_by_id[id(group)][1]

        self.chunks = tuple(tuple(map(check, client_groups)) for client_groups in chunks)
        client_sizes = [len(client_indices) for client_indices in self]
        group_sizes = [sum(map(len, client_groups)) for client_groups in self.chunks]
        if client_sizes != group_sizes:
            raise ValueError(
                f"chunks of sizes {group_sizes} do not split clients of sizes {client_sizes}; "
                "give every client disjoint groups that together are its indices"
            )
        return self

    def __repr__(self) -> str:
        sizes = [len(indices) for indices in self] or [0]
        return f"Partition({len(self)} clients, sizes {min(sizes)} to {max(sizes)})"

    @classmethod
    def from_owners(cls, owners: IntArray, num_clients: int) -> Partition:
        """Collect each client's examples from the owner of each example, [n].

        >>> [held.tolist() for held in Partition.from_owners(np.array([1, 0, 1]), 3)]
        [[1], [0, 2], []]
        """
        ends = np.cumsum(np.bincount(owners, minlength=num_clients)).tolist()
        # A stable sort leaves the indices of one client in increasing order.
        order = np.argsort(owners, kind="stable")
        # Without the checks of the constructor, which take a second for 100,000 clients.
        self = super().__new__(cls, (order[low:high] for low, high in pairwise([0, *ends])))
        self.chunks = tuple(zip(self, strict=True))
        return self

    @classmethod
    def from_chunks(cls, chunks: Iterable[Iterable[IntArray]]) -> Partition:
        """Build each client's array as the union of its groups.

        >>> Partition.from_chunks([[np.array([4, 7]), np.array([0])]])[0].tolist()
        [0, 4, 7]
        """
        groups = tuple(map(tuple, chunks))
        return cls(_merge_client_chunks(groups), groups)

    @classmethod
    def of(cls, given: object, num_clients: int, num_examples: int) -> Partition:
        """Check the result of a scheme, and convert plain arrays of indices to a partition.

        Args:
            given: A partition, or one array of indices per client in any order.
            num_clients: Required number of clients.
            num_examples: Number of labels that the scheme received.

        Returns:
            The partition; `given` itself if it is one.

        Raises:
            ValueError: Another number of clients, a client without examples, or indices that are
                not integers, repeated or outside 0..num_examples-1.

        >>> Partition.of([[2, 0], np.array([1])], num_clients=2, num_examples=3)[0].tolist()
        [0, 2]
        """
        if isinstance(given, Partition):
            split = given
        elif isinstance(given, Iterable) and not isinstance(given, Mapping | str):
            split = cls(_validate_and_sort_indices(rows, k) for k, rows in enumerate(given))
        else:
            raise ValueError(
                f"the scheme returned a {type(given).__name__}; it must return one array of"
                " indices per client, as a list or a partitions.Partition"
            )

        if len(split) != num_clients:
            raise ValueError(
                f"the scheme returned {len(split)} clients, but num_clients={num_clients}; it must"
                " return one array of indices per client"
            )
        for client, rows in enumerate(split):
            if not len(rows):
                raise ValueError(
                    f"client {client} holds no example; use fewer clients, or min_size >= 1"
                )
            if rows[0] < 0 or rows[-1] >= num_examples:
                raise ValueError(
                    f"client {client} has the index {rows[0] if rows[0] < 0 else rows[-1]}; there"
                    f" are {num_examples} examples, 0 to {num_examples - 1}"
                )
        return split


def _to_increasing_indices(indices: ArrayLike) -> IntArray:
    """Return the indices as int64; raise ValueError unless they are increasing integers [n]."""
    array = np.asarray(indices)
    is_integer = array.size == 0 or array.dtype.kind in "iu"
    if array.ndim != 1 or not is_integer or not (array[1:] > array[:-1]).all():
        raise ValueError(
            f"indices must be a strictly increasing 1-D integer array, got dtype "
            f"{array.dtype} and shape {array.shape}; "
            "sort them and drop repetitions with numpy.unique"
        )
    return cast(IntArray, array.astype(np.int64, copy=False))


def _validate_and_sort_indices(indices: ArrayLike, client: int) -> IntArray:
    """Return a client's indices as sorted int64; raise ValueError unless distinct integers [n]."""
    array = np.asarray(indices)
    if array.ndim == 0:
        raise ValueError(
            f"client {client} has a single number; give one array of indices per client, and for"
            " the client of each example: [numpy.flatnonzero(ids == k) for k in range(num_clients)]"
        )
    if array.dtype.kind == "b":
        raise ValueError(
            f"client {client} has a boolean mask; give indices: numpy.flatnonzero(mask)"
        )
    if array.ndim != 1 or (array.size and array.dtype.kind not in "iu"):
        raise ValueError(
            f"client {client} has {array.dtype} of shape {array.shape}; give the indices of"
            " its examples, integers [n]"
        )
    values, counts = np.unique(array, return_counts=True)
    if counts.max(initial=1) > 1:
        raise ValueError(
            f"client {client} has the index {values[counts.argmax()]} more than once; drop"
            " repetitions with numpy.unique"
        )
    return values.astype(np.int64)


def _merge_client_chunks(client_chunks: tuple[tuple[IntArray, ...], ...]) -> Iterator[IntArray]:
    """For each client, merge its disjoint arrays of example indices (chunks) into a sorted array.

    Sorting large unions would take longer than computing the partition. They are therefore read
    from a membership mask, which is cheap to update because consecutive clients share most chunks.
    """
    chunks = {id(group): group for groups in client_chunks for group in groups}.values()
    mask = np.zeros(1 + max((group.max(initial=-1) for group in chunks), default=-1), dtype=bool)
    previous_chunks: dict[int, IntArray] = {}
    for groups in client_chunks:
        if len(groups) == 1:
            yield groups[0]
            continue
        if 20 * sum(map(len, groups)) < len(mask):
            yield np.unique(np.concatenate(groups))
            continue
        current_chunks = {id(group): group for group in groups}
        for key in previous_chunks.keys() - current_chunks.keys():
            mask[previous_chunks[key]] = False
        for key in current_chunks.keys() - previous_chunks.keys():
            mask[current_chunks[key]] = True
        previous_chunks = current_chunks
        yield np.flatnonzero(mask)


class _RedundantChunks(tuple[tuple[IntArray, ...], ...]):
    """The chunks of all clients, with the redundant fraction `mu` that `fedlocal.Clients` reads.

    The cap on a client's batch depends on mu. The chunks alone do not determine it, since no client
    copies more than all examples.
    """

    mu: float


def get_redundancy(partition: Partition) -> float | None:
    """Return the mu for which the partition was built, or None if it is unknown."""
    return getattr(partition.chunks, "mu", None)


def set_redundancy(partition: Partition, mu: float | None) -> Partition:
    """Store a positive `mu` in a new partition, and return that partition."""
    if mu:
        chunks = _RedundantChunks(partition.chunks)
        chunks.mu = float(mu)
        partition.chunks = chunks
    return partition
