"""Tensors of token windows that hold no values, and read the rows that an operation needs.

A `LazyWindows` is a strided view of a `WindowTable`. Every operation gives what it
gives on that table as an int64 tensor:

- `x[rows]` reads these rows into an ordinary tensor, also under vmap and in a trace;
- a view, such as a slice, is lazy again, and an operation on it reads the rows that it spans;
- the smallest and the largest token come from the scans of the files;
- an operation that needs all rows, or writes, loads the table, which all its views then share.
"""

from collections.abc import Sequence
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.fx.node import map_aggregate

from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.windows.window_source import WindowSource, WindowSourceWithCopies
from fedlocal.utils.arrays import Rows
from fedlocal.utils.machine.memory import read_available_memory
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.torch_private import (
    TO_COPY,
    TensorWithoutMemory,
    is_allocating_operation,
    is_mutating_operation,
    is_view_operation,
    run_decomposition,
    run_inplace_view_operation,
)

log = get_logger(__name__)

aten = torch.ops.aten
# Operations that return the smallest (0) or the largest (1) value.
_MIN_MAX_OPERATIONS: dict[Any, int] = {
    aten.amin.default: 0,
    aten.min.default: 0,
    aten.amax.default: 1,
    aten.max.default: 1,
}
# Bytes of windows up to which `to` copies them to a GPU, where steps can then be CUDA graphs.
MAX_DEVICE_COPY_BYTES = 1 << 28
# Number of rows up to which `repr` reads the values; vmap calls it on what a function holds.
_SHOWN_ROWS = 16

# Bytes from which a read is reported, and compared with the free memory.
_LARGE_READ_BYTES = 1 << 26


class LazyWindows(TensorWithoutMemory):
    """An int64 tensor of tokens that are read from their files when an operation needs them."""

    _table: WindowTable

    @staticmethod
    def _from_table(table: WindowTable, layout: Tensor | None = None) -> LazyWindows:
        """Return a whole table, or its view with the shape, strides and offset of `layout`."""
        layout = _create_meta_tensor(table) if layout is None else layout
        view = LazyWindows.from_layout(layout, table.device)
        view._table = table
        return view

    def __getitem__(self, index: Any) -> Tensor:
        # Before torch's dispatch, where a trace would record this tensor as a constant.
        if _is_integer_index_tensor(index) and (columns := self._find_source_columns()) is not None:
            return self._table.gather(index, columns)
        return super().__getitem__(index)

    @classmethod
    def __torch_dispatch__(  # pyright: ignore[reportIncompatibleMethodOverride]
        cls, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        first = args[0] if args else None
        if (result := run_decomposition(func, args, kwargs)) is not NotImplemented:
            return result
        if isinstance(first, cls) and torch.Tag.inplace_view in func.tags:
            return run_inplace_view_operation(func, args, kwargs)
        if isinstance(first, cls) and first._table.loaded is None:
            result = first._dispatch_lazily(func, args[1:], kwargs)
            if result is not NotImplemented:
                return result
        shares_memory = is_mutating_operation(func) or not is_allocating_operation(func)

        def materialize(value: Any) -> Any:
            if not isinstance(value, cls):
                return value
            return value._load_shared_view() if shares_memory else value._values()

        args, kwargs = map_aggregate((args, kwargs), materialize)
        return func(*args, **kwargs)

    def _dispatch_lazily(self, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run an operation without loading all windows; return NotImplemented if impossible."""
        table = self._table
        columns = self._find_source_columns()
        if is_view_operation(func) and func is not aten.view.dtype:
            views = func(self._apply_layout(_create_meta_tensor(table)), *args, **kwargs)
            if isinstance(views, Tensor):
                return self._from_table(table, views)
            return [self._from_table(table, view) for view in views]
        if columns is None:
            return NotImplemented
        if func is aten.index.Tensor and len(args[0]) == 1 and _is_integer_index_tensor(args[0][0]):
            return table.gather(args[0][0], columns)
        if func is aten.index_select.default and args[0] == 0 and args[1].dim() == 1:
            return table.gather(args[1], columns)
        if func in _MIN_MAX_OPERATIONS and columns and not any((*args, *kwargs.values())):
            extremes = table.source.find_token_range(columns)
            return torch.tensor(extremes[_MIN_MAX_OPERATIONS[func]]).to(self.device)
        if func is aten.equal.default:
            return self._equals(*args, columns=columns)
        device = kwargs.get("device") or self.device
        if func is TO_COPY and kwargs.get("dtype") in (None, self.dtype) and device != self.device:
            moved = WindowTable(table.source, columns, torch.empty(0, device=device).device)
            return moved.load() if self.nbytes <= MAX_DEVICE_COPY_BYTES else self._from_table(moved)
        return NotImplemented

    def _equals(self, other: Tensor, columns: range) -> bool:
        """Compare with another tensor by fingerprint, or else block by block to save memory."""
        if self.shape != other.shape or fingerprint_windows(self) == fingerprint_windows(other):
            return self.shape == other.shape
        blocks = self._table.source.iterate_blocks(range(len(self)), columns)
        return all(torch.from_numpy(block).equal(other[place].cpu()) for place, block in blocks)

    def _find_source_columns(self) -> range | None:
        """Return the source's columns if this view has all rows of a table that is not loaded."""
        table = self._table
        first = int(self.storage_offset())
        has_all_rows = self.stride() == (table.width, 1) and len(self) == len(table.source)
        if table.loaded is not None or not has_all_rows or first + self.shape[1] > table.width:
            return None
        return table.columns[first : first + self.shape[1]]

    def _find_spanned_rows(self) -> range:
        """Return the rows of the table that this view spans."""
        first = int(self.storage_offset())
        width = self._table.width
        extent = sum((n - 1) * step for n, step in zip(self.shape, self.stride(), strict=True))
        return range(first // width, (first + extent) // width + 1) if self.numel() else range(0)

    def _apply_layout(self, rows: Tensor, first: int = 0) -> Tensor:
        """Apply this view's layout to `rows`, which holds the table's rows from `first` on."""
        offset = self.storage_offset() - first * self._table.width
        return rows.as_strided(self.shape, self.stride(), offset)

    def _load_shared_view(self) -> Tensor:
        """Load the table, and return this view as an ordinary tensor that shares its memory."""
        return self._apply_layout(self._table.load())

    def _needs_copy(self) -> bool:
        """Return whether reading this view copies its rows instead of sharing the loaded table."""
        table = self._table
        return table.loaded is None and len(self._find_spanned_rows()) < len(table.source)

    def _values(self) -> Tensor:
        """Return the values as an ordinary tensor with the same strides, for reading only."""
        if not self._needs_copy():
            return self._load_shared_view()
        rows = self._find_spanned_rows()
        return self._apply_layout(self._table.read(rows), rows.start)

    # Torch does not dispatch the following methods, which access a tensor's memory.

    def numpy(self, *, force: bool = False) -> NDArray[Any]:
        """Return the values; those of a part of the rows are a copy, and so are read-only."""
        is_copied = self._needs_copy()
        array = self._values().numpy(force=force)
        if is_copied:
            array.flags.writeable = False
        return array

    def tolist(self) -> Any:
        return self._values().tolist()

    def data_ptr(self) -> int:
        return self._load_shared_view().data_ptr()

    def untyped_storage(self) -> Any:
        return self._load_shared_view().untyped_storage()

    def __dlpack__(self, **options: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._load_shared_view().__dlpack__(**options)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return self.clone()

    def __reduce_ex__(self, protocol: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._values().__reduce_ex__(protocol)

    def __format__(self, format_spec: str) -> str:
        return format(self.item() if self.dim() == 0 else repr(self), format_spec)

    def __repr__(self, *, tensor_contents: Any = None) -> str:
        if self._table.loaded is None and len(self._find_spanned_rows()) > _SHOWN_ROWS:
            return f"LazyWindows(size={tuple(self.shape)}, device='{self.device}')"
        return repr(self._values())


def _is_integer_index_tensor(index: Any) -> bool:
    """Return whether an index is an int32 or int64 tensor, and so selects rows by number."""
    return isinstance(index, Tensor) and index.dtype in (torch.int32, torch.int64)


def _create_meta_tensor(table: WindowTable) -> Tensor:
    """Return a storage-free int64 tensor of the token table's shape, to compute view layouts."""
    return torch.empty((len(table.source), table.width), dtype=torch.int64, device="meta")


def create_lazy_next_token_examples(source: WindowSource) -> tuple[Tensor, Tensor]:
    """Return language-model inputs and next-token targets that are read from files on demand.

    Both are int64 [n, context] views of the same token windows, shifted by one token.
    """
    table = WindowTable(source, range(source.context + 1), torch.device("cpu"))
    windows = LazyWindows._from_table(table)
    return windows[:, :-1], windows[:, 1:]


def select_rows_keeping_lazy(values: Tensor, rows: Rows) -> Tensor:
    """Return `values[rows]`; a tensor that reads its data from files on demand stays unloaded.

    The row indices must not be negative.
    """
    if isinstance(values, StreamedInputs):
        return values.select_rows(rows)
    if (
        not isinstance(values, LazyWindows)
        or not len(rows)
        or not (columns := values._find_source_columns())
    ):
        return values[rows]
    subset = values._table.source.subset(rows)
    return LazyWindows._from_table(WindowTable(subset, columns, values.device))


def append_row_copies(values: Tensor, rows: Rows, token_map: Tensor | None = None) -> Tensor:
    """Return `values` followed by copies of some rows, optionally with their labels remapped.

    Data poisoning attacks use this. Token windows that are read from files on demand stay unloaded.

    Args:
        values: Tokens, [n, T].
        rows: The rows to copy, in 0..n-1, [m].
        token_map: Lookup table that turns token t of a copy into `labels[t]`; None keeps the
            tokens.
    """
    if not isinstance(values, LazyWindows) or not (columns := values._find_source_columns()):
        return torch.cat([values, values[rows] if token_map is None else token_map[values[rows]]])
    source = values._table.source
    table = None if token_map is None else token_map.numpy(force=True)
    both = WindowSourceWithCopies(
        source.spans, source.context, original=source, copied=rows, labels=table
    )
    return LazyWindows._from_table(WindowTable(both, columns, values.device))


def append_changed_rows(values: Tensor, source_rows: Rows, changed_copies: Tensor) -> Tensor:
    """Concatenate `values` with modified copies of some of its rows, such as poisoned examples.

    Token windows that are read from files on demand stay unloaded, provided that `changed_copies`
    has the same dtype and row shape.

    Args:
        values: Examples, [n, ...].
        source_rows: The rows of which `changed_copies` holds modified copies, [m].
        changed_copies: The copies, [m, ...].
    """
    shape = (len(source_rows), *values.shape[1:])
    is_alike = changed_copies.dtype == values.dtype and changed_copies.shape == shape
    if (
        not is_alike
        or not isinstance(values, LazyWindows)
        or not (columns := values._find_source_columns())
    ):
        return torch.cat([values, changed_copies])
    source = values._table.source
    stored = changed_copies.numpy(force=True)
    both = WindowSourceWithCopies(
        source.spans,
        source.context,
        original=source,
        copied=source_rows,
        stored=stored,
        first=columns[0],
    )
    return LazyWindows._from_table(WindowTable(both, columns, values.device))


def fingerprint_windows(values: Tensor | NDArray[Any]) -> str | None:
    """Return a string that identifies a `LazyWindows` tensor's content, from cached file hashes.

    Equal fingerprints mean equal values, but equal values may have different fingerprints. The
    result is None for other arrays, and for token windows that were modified in memory.
    """
    if not isinstance(values, LazyWindows) or not (table := values._table).is_unmodified():
        return None
    layout = [*values.shape], [*values.stride()], values.storage_offset()
    return f"{table.source.fingerprint} {table.columns} {layout}"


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
    """Read the positions first..stop-1 of the windows `rows`; the kernel of `READ_WINDOWS`.

    `handle` is a one-element tensor with the id of a `WindowTable`, and `rows` may have any shape.
    """
    return _TABLES_BY_HANDLE[int(handle)]._gather_eagerly(rows, range(first, stop))


def _read_windows_fake(handle: Tensor, rows: Tensor, first: int, stop: int) -> Tensor:
    """Return an uninitialized result of `READ_WINDOWS`, for tracing and compiling."""
    return rows.new_empty((*rows.shape, stop - first))


def _read_windows_vmap(
    info: Any, dims: Sequence[int | None], handle: Tensor, rows: Tensor, first: int, stop: int
) -> tuple[Tensor, int]:
    """Return the windows and their batch dimension; the vmap rule of `READ_WINDOWS`.

    `dims` has the batch dimension of each operator argument; only `rows` is batched.
    """
    return READ_WINDOWS(handle, rows.movedim(dims[1] or 0, 0), first, stop), 0


# The read is a custom operator, so it is opaque to torch's compiler.
_LIBRARY = torch.library.Library("fedlocal", "FRAGMENT")
_LIBRARY.define("read_windows(Tensor handle, Tensor rows, int first, int stop) -> Tensor")
_LIBRARY.impl("read_windows", _read_windows, "CompositeExplicitAutograd")
READ_WINDOWS = torch.ops.fedlocal.read_windows.default
torch.library.register_fake(READ_WINDOWS, _read_windows_fake, lib=_LIBRARY)
torch.library.register_vmap(READ_WINDOWS, _read_windows_vmap, lib=_LIBRARY)
