"""A temporary file for the client states that a rank receives and need not keep in memory."""

import mmap
import shutil
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryFile, gettempdir
from typing import IO, NamedTuple

import torch
from torch import Tensor

from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import Tree, leaves, tree_map, unflatten_like

# Alignment of torch's tensors; the rounding of a product may depend on where its memory begins.
ALIGNMENT = 64


class _TensorLocation(NamedTuple):
    """The byte offset, shape and dtype of a tensor in a temporary file of client states."""

    offset: int
    shape: torch.Size
    dtype: torch.dtype


class ReceivedStateStore:
    """Temporary disk storage for the client states that a rank receives from other ranks.

    Each call of `store` writes one unnamed file, and returns the states as tensors that share one
    memory mapping. `evict` frees the pages that were read, so the states need not fit in memory.
    """

    def __init__(self, folder: str | Path | None) -> None:
        """Use this folder; None is the system's folder for temporary files."""
        self._folder = folder
        self._mappings: list[mmap.mmap] = []

    def has_free_space(self, nbytes: int) -> bool:
        """Return whether the folder's disk has so many free bytes."""
        return shutil.disk_usage(self._folder or gettempdir()).free > nbytes

    def store(self, pieces: Iterable[tuple[IntArray, Tree]]) -> list[tuple[IntArray, Tree]]:
        """Write (client ids, contiguous CPU states) pairs to a file; return them memory-mapped."""
        with TemporaryFile(dir=self._folder, prefix="fedlocal-") as file:
            written = [
                (
                    ids,
                    tree_map(lambda _: None, states),
                    [_append_tensor(file, t) for t in leaves(states)],
                )
                for ids, states in pieces
            ]
            # An empty file cannot be mapped.
            file.write(b"\0")
            file.flush()
            mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        self._mappings.append(mapping)
        return [
            (
                ids,
                unflatten_like(
                    structure, [_view_mapped_tensor(mapping, place) for place in places]
                ),
            )
            for ids, structure, places in written
        ]

    def evict(self) -> None:
        """Remove the pages that were read from the process; a later read loads them again."""
        if not hasattr(mmap, "MADV_DONTNEED"):
            return
        for mapping in self._mappings:
            mapping.madvise(mmap.MADV_DONTNEED)


def _append_tensor(file: IO[bytes], tensor: Tensor) -> _TensorLocation:
    """Write a tensor's bytes at the next aligned offset, and return its location in the file."""
    file.write(bytes(-file.tell() % ALIGNMENT))
    place = _TensorLocation(file.tell(), tensor.shape, tensor.dtype)
    if tensor.numel():
        file.write(tensor.view(-1).view(torch.uint8).numpy().data)
    return place


def _view_mapped_tensor(mapping: mmap.mmap, location: _TensorLocation) -> Tensor:
    """Return the tensor at a location of the memory-mapped file, without copying it."""
    offset, shape, dtype = location
    if shape.numel() == 0:
        return torch.empty(shape, dtype=dtype)
    return torch.frombuffer(mapping, dtype=dtype, count=shape.numel(), offset=offset).view(shape)
