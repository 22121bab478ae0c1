"""The batch size of a run, which is one number or one for each client."""

from collections.abc import Sequence
from typing import Any

from fedlocal.utils.checks import check_integer

# None takes full batches. A tuple has an entry for each client, and its entries are not all equal.
BatchSize = int | tuple[int, ...] | None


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
        for place, size in enumerate(batch_size):
            check_integer(
                f"batch_size[{place}]",
                size,
                1,
                "; for a full batch, give at least the client's number of examples",
            )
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
