"""Refuse examples that cannot fit into memory before they are read, and name the remedy."""

from collections.abc import Iterator
from contextlib import contextmanager

from fedlocal.utils.machine.memory import is_out_of_memory, read_available_memory_with_swap

_REMEDY = "read them batch by batch with dataset.stream=true, or in Python with stream=True"
# Bytes below which the free memory is not looked up.
_MIN_CHECKED_BYTES = 1 << 26


class DataTooLarge(ValueError):
    """The examples of a run do not fit into memory."""


def check_data_fits_in_memory(dataset_name: str, num_examples: int, bytes_per_example: int) -> None:
    """Raise DataTooLarge unless `num_examples` * `bytes_per_example` bytes fit into free memory.

    Swap counts as free memory, and sizes up to 64 MiB are not checked. `dataset_name` is the
    dataset's name, for error messages.
    """
    if (needed := num_examples * bytes_per_example) <= _MIN_CHECKED_BYTES:
        return
    if needed > (available := read_available_memory_with_swap()):
        raise DataTooLarge(
            f"{dataset_name}: loading {num_examples:,} examples takes {needed / 1e9:.3g} GB of"
            f" memory, and {available / 1e9:.3g} GB are available; {_REMEDY}"
        )


@contextmanager
def suggest_streaming_on_oom(nbytes: int) -> Iterator[None]:
    """Re-raise an out-of-memory error from the block with advice to stream the data from disk.

    `nbytes` is the dataset's size, which the advice quotes.
    """
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if is_out_of_memory(error):
            error.add_note(
                f"the examples take {nbytes / 1e9:.3g} GB; if they come from a folder of images or"
                f" a Dataset, {_REMEDY}"
            )
        raise
