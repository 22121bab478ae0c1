"""Windows as a tensor [n, width] on a device, whose rows are read until all of them are loaded."""

from collections.abc import Sequence
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.windows.window_source import WindowSource
from fedlocal.utils.memory import read_available_memory
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Bytes from which a read is reported, and compared with the free memory.
_LARGE_READ_BYTES = 1 << 26


class WindowTable:
    """The storage that a `LazyWindows` tensor shares with its views: one token window per row.

    Rows are read from the files on demand. Once an operation writes or needs all rows, the whole
    table is loaded and kept in memory.

    Attributes:
        source: The token windows, one per row.
        columns: The token positions within each window that the table includes.
        device: The device on which rows are returned.
        width: Number of columns.
        loaded: The writable table in memory, int64 [n, width]; None until it is loaded.
    """

    def __init__(self, source: WindowSource, columns: range, device: torch.device) -> None:
        self.source = source
        self.columns = columns
        self.device = device
        self.width = len(columns)
        self.loaded: Tensor | None = None
        self._has_warned = False
        number = next(_HANDLE_COUNTER)
        _TABLES_BY_HANDLE[number] = self
        # Stands for the table in a trace, whose constants are tensors.
        self._handle = torch.tensor([number]).to(device)

    def gather(self, rows: Tensor, columns: range) -> Tensor:
        """Read the tokens at `rows` and `columns`, also under vmap, tracing and compilation."""
        rows = rows.to(self.device, torch.int64)
        return READ_WINDOWS(self._handle, rows, columns.start, columns.stop)

    def _gather_eagerly(self, rows: Tensor, columns: range) -> Tensor:
        """Read the indexed rows eagerly, from the loaded table or else from the source."""
        if self.loaded is not None:
            first = columns.start - self.columns.start
            return self.loaded.narrow(1, first, len(columns))[rows]
        flat = rows.numpy(force=True).reshape(-1)
        total = len(self.source)
        if len(outside := flat[(flat < -total) | (flat >= total)]):
            raise IndexError(
                f"index {outside[0]} is out of bounds for dimension 0 with size {total}"
            )
        self._check_memory(len(flat))
        values = self.source.read(flat % total, columns)
        return torch.from_numpy(values.reshape(*rows.shape, len(columns))).to(rows.device)

    def read(self, rows: range) -> Tensor:
        """Return consecutive rows of the source in new memory, [rows, width]."""
        if self.device.type == "cpu":
            self._check_memory(len(rows))
        values = torch.empty((len(rows), self.width), dtype=torch.int64, device=self.device)
        for place, block in self.source.iterate_blocks(rows, self.columns):
            values[place] = torch.from_numpy(block)
        return values

    def load(self) -> Tensor:
        """Return all rows, [n, width], which are kept from now on."""
        if self.loaded is None:
            with torch.inference_mode(False):
                self.loaded = self.read(range(len(self.source)))
        return self.loaded

    def is_unmodified(self) -> bool:
        """Return whether the table still equals its source, with no loaded token overwritten."""
        if (loaded := self.loaded) is None:
            return True
        blocks = self.source.iterate_blocks(range(len(loaded)), self.columns)
        return all(np.array_equal(loaded[place].cpu().numpy(), block) for place, block in blocks)

    def _check_memory(self, rows: int) -> None:
        """Warn of a large read, and refuse one that takes more than half of the free memory."""
        needed = 8 * rows * self.width
        source = self.source
        if needed <= _LARGE_READ_BYTES:
            return
        if needed > (free := read_available_memory()) / 2:
            fitting = int(free / 3 / needed * len(source) * source.context / len(source.spans))
            raise ValueError(
                f"{source.spans[0].name}: {rows:,} windows are needed at once and take"
                f" {needed / 1e9:.3g} GB, more than half of the {free / 1e9:.3g} GB that are free;"
                f" read only the start of each file: dataset.max_tokens={fitting}"
            )
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "%s: %s windows are needed at once and are read into memory, %.3g GB",
                source.spans[0].name,
                f"{rows:,}",
                needed / 1e9,
            )


_HANDLE_COUNTER = count()
_TABLES_BY_HANDLE: WeakValueDictionary[int, WindowTable] = WeakValueDictionary()


def _read_windows(handle: Tensor, rows: Tensor, first: int, stop: int) -> Tensor:
    """Read token windows by row index; this implements the custom torch operator `READ_WINDOWS`.

    Args:
        handle: One-element tensor with the id of the `WindowTable` to read.
        rows: Indices of the windows, of any shape.
        first: First token position to read within each window.
        stop: The position after the last one to read.
    """
    return _TABLES_BY_HANDLE[int(handle)]._gather_eagerly(rows, range(first, stop))


def _read_windows_fake(handle: Tensor, rows: Tensor, first: int, stop: int) -> Tensor:
    """Return an uninitialized tensor of the shape that the operator `READ_WINDOWS` would return.

    Torch calls this fake kernel while tracing or compiling. The shape is
    [*rows.shape, stop - first].
    """
    return rows.new_empty((*rows.shape, stop - first))


def _read_windows_vmap(
    info: Any, dims: Sequence[int | None], handle: Tensor, rows: Tensor, first: int, stop: int
) -> tuple[Tensor, int]:
    """Read windows for a batch of index tensors; this is the vmap rule of `READ_WINDOWS`.

    `dims` has the batch dimension of each operator argument; only `rows` is batched.

    Returns:
        The tokens at positions first..stop-1 of the windows `rows` in the table with the id
        `handle`, and the batch dimension of that output, 0.
    """
    return READ_WINDOWS(handle, rows.movedim(dims[1] or 0, 0), first, stop), 0


# The read is a custom operator, so it is opaque to torch's compiler.
_LIBRARY = torch.library.Library("fedlocal", "FRAGMENT")
_LIBRARY.define("read_windows(Tensor handle, Tensor rows, int first, int stop) -> Tensor")
_LIBRARY.impl("read_windows", _read_windows, "CompositeExplicitAutograd")
READ_WINDOWS = torch.ops.fedlocal.read_windows.default
torch.library.register_fake(READ_WINDOWS, _read_windows_fake, lib=_LIBRARY)
torch.library.register_vmap(READ_WINDOWS, _read_windows_vmap, lib=_LIBRARY)
