"""Digests of tensors and examples, and the digests that a checkpoint stores."""

import hashlib
import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from math import prod
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.clients.clients import Clients
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.windows.lazy_windows import LazyWindows, fingerprint_windows
from fedlocal.data.windows.window_source import load_or_compute_scan
from fedlocal.objective.network.frozen import get_sparse_indices_and_values, split_into_blocks
from fedlocal.utils.source_code import list_uncommitted_sources, strip_source_hash

# Number of values that are hashed at a time.
_HASH_BLOCK_SIZE = 1 << 18
# Prefix of a data digest that covers the scans of token files instead of their windows.
SCANNED_PREFIX = "scanned:"
# The `Identity.difference` of runs with other settings.
SETTINGS_DIFFERENCE = "an extension, the model, the loss, the method or its settings"


def params_sha256(params: Tensor) -> str:
    """Return the digest of a parameter vector, in little-endian bytes of its own dtype."""
    if params.layout != torch.strided:
        return _sha256(
            params_sha256(part).encode() for part in get_sparse_indices_and_values(params)
        )
    blocks = (_convert_to_numpy(block.cpu()) for block in split_into_blocks(params.detach()))
    return _sha256(array.astype(array.dtype.newbyteorder("<")).tobytes() for array in blocks)


def _convert_to_numpy(values: Tensor) -> NDArray[Any]:
    """Return a CPU tensor as an array with the same bits."""
    # numpy has no bfloat16; its bits are those of an int16.
    return (values.view(torch.int16) if values.dtype == torch.bfloat16 else values).numpy()


class Identity(NamedTuple):
    """Digests of everything that determines a run's results, which tie a checkpoint to its run.

    Attributes:
        run: Digest of model, strategy, loss, cohorts, clock and extensions, which may differ
            between versions for the same run.
        data: Digest of all examples; "" for none.
        threads: Number of torch threads, on which the rounding of some matrix products depends.
        version: Version of fedlocal, with the digest of its code.
    """

    run: str
    data: str
    threads: int
    version: str

    @property
    def is_streamed(self) -> bool:
        """True if the run streams its inputs, so that `data` has a second digest."""
        return " " in self.data

    def has_same_split(self, other: Identity) -> bool:
        """Return whether both runs stream their inputs, and have the same targets and partition."""
        return self.is_streamed and self.data.split()[1:] == other.data.split()[1:]

    def difference(self, other: Identity) -> str:
        """Name what differs in the other run, the settings or the data; "" if neither does."""
        if self.run != other.run:
            # Another version may hash the same settings differently, so that a mismatch proves
            # nothing. Uncommitted edits of the code do not count as another version.
            is_same_release = strip_source_hash(self.version) == strip_source_hash(other.version)
            if self.version == other.version or (is_same_release and list_uncommitted_sources()):
                return SETTINGS_DIFFERENCE
        return "the data" if self.data and self.data != other.data else ""


def digest_data_and_partition(
    arrays: Sequence[Tensor | NDArray[Any]], clients: Clients, use_file_fingerprints: bool
) -> str:
    """Return a SHA-256 digest of the data arrays and of the assignment of examples to clients.

    `arrays` begin with the clients' inputs and targets. If these are read lazily from token files,
    `use_file_fingerprints` represents them by their fingerprints instead of their values. Hashing
    another partition then needs no further pass over the files.
    """
    uses_scans = use_file_fingerprints and clients.here is None
    fingerprints = [*map(fingerprint_windows, arrays[:2])] if uses_scans else [None]
    if not all(fingerprints):
        return _sha256(chain(*map(_iter_array_bytes, arrays), _iter_partition_bytes(clients)))
    described = f"{fingerprints} {digest_array_contents(*arrays[2:])}".encode()
    return SCANNED_PREFIX + _sha256(chain([described], _iter_partition_bytes(clients)))


def digest_array_contents(*arrays: Tensor | NDArray[Any]) -> str:
    """Return the digest of values, shapes and dtypes of arrays, in their order."""

    def compute() -> str:
        return _sha256(chain(*map(_iter_array_bytes, arrays)))

    num_lazy_values = sum(array.numel() for array in arrays if isinstance(array, LazyWindows))
    if not num_lazy_values:
        return compute()
    fingerprints = [
        fingerprint_windows(array) or _sha256(_iter_array_bytes(array)) for array in arrays
    ]
    return load_or_compute_scan(f"digest of {fingerprints}", num_lazy_values, compute)


def compute_crc32(arrays: Sequence[Tensor | NDArray[Any]], clients: Clients) -> int:
    """Return the CRC-32 of data arrays and their partition; token files give their fingerprints."""

    def iterate_bytes(array: Tensor | NDArray[Any]) -> Iterable[bytes | memoryview]:
        fingerprint = fingerprint_windows(array)
        return [fingerprint.encode()] if fingerprint else _iter_array_bytes(array)

    checksum = 0
    for part in chain(*map(iterate_bytes, arrays), _iter_partition_bytes(clients)):
        checksum = zlib.crc32(part, checksum)
    return checksum


def _sha256(parts: Iterable[bytes | memoryview]) -> str:
    """Return the hexadecimal SHA-256 digest of the concatenated parts."""
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()


def _iter_array_bytes(array: Tensor | NDArray[Any]) -> Iterator[bytes | memoryview]:
    """Yield the bytes to hash for an array: its dtype and shape, then its values in blocks of rows.

    Blocks avoid a full copy, which might not fit in memory for overlapping or file-backed text
    windows. Streamed inputs yield only their fingerprint.
    """
    if isinstance(array, StreamedInputs):
        yield array.fingerprint.encode()
        return

    def read_rows(start: int, stop: int) -> NDArray[Any]:
        part = array[start:stop]
        return _convert_to_numpy(part.detach().cpu()) if isinstance(part, Tensor) else part

    yield f"{read_rows(0, 0).dtype}{tuple(array.shape)}".encode()
    step = max(1, _HASH_BLOCK_SIZE // max(1, prod(array.shape[1:])))
    for first in range(0, len(array), step):
        yield np.ascontiguousarray(read_rows(first, first + step)).data


def _iter_partition_bytes(clients: Clients) -> Iterator[bytes | memoryview]:
    """Yield the bytes to hash for the assignment of examples to clients.

    They are those of one flat array that joins all clients' arrays of example indices, each
    prefixed with its length.
    """
    chunks = [chunk for client_chunks in clients.chunks for chunk in client_chunks]
    dtype = np.result_type(*{chunk.dtype for chunk in chunks})
    yield f"{dtype}{(len(chunks) + sum(map(len, chunks)),)}".encode()
    for chunk in chunks:
        yield dtype.type(len(chunk)).tobytes()
        yield np.ascontiguousarray(chunk, dtype).data
