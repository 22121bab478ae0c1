"""Keep the redundant fraction mu with the chunks of a partition.

The cap on a client's batch depends on mu. The chunks alone do not determine it, since no client
copies more than all examples.
"""

from .partition import IntArray, Partition


class _RedundantChunks(tuple[tuple[IntArray, ...], ...]):
    """The chunks of all clients; `fedlocal.Clients` reads their `mu`."""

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
