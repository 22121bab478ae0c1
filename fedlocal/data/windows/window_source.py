"""Windows of token streams, which are read by their row numbers."""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from fedlocal.data.windows.scan_cache import load_or_compute_scan
from fedlocal.data.windows.token_stream import BLOCK_TOKENS, Tokens, TokenStream
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.row_indices import Rows, iterate_row_slices


class TokenSpan(NamedTuple):
    """The slice [start, stop) of a token stream, with a `name` for error messages."""

    name: str
    stream: TokenStream
    start: int
    stop: int

    @property
    def tokens(self) -> Tokens:
        """A view of the tokens, [stop - start]."""
        return self.stream.tokens[self.start : self.stop]

    def find(self, token: int) -> int:
        """Return the first position of a token that occurs in the span."""
        firsts = range(0, len(self.tokens), BLOCK_TOKENS)
        found = (
            first + np.flatnonzero(self.tokens[first:][:BLOCK_TOKENS] == token) for first in firsts
        )
        return int(next(filter(len, found))[0])


@dataclass(frozen=True, eq=False)
class WindowSource:
    """Token streams cut into n language-model windows, which are read on demand by row number.

    Each window has `context` input tokens and the one token that follows them.

    Attributes:
        spans: Token ranges to cut into windows, in order. Each has more than `context` tokens.
        context: The context length, which is also the stride between windows.
        chosen: Indices of the selected windows if this is a subset, [n]; None for all windows.
    """

    spans: tuple[TokenSpan, ...]
    context: int
    chosen: Rows | None = None

    @cached_property
    def _views(self) -> list[Tokens]:
        """Each span's windows as a strided view of its tokens, [windows, context + 1]."""
        width = self.context + 1
        step = self.context
        return [sliding_window_view(span.tokens, width)[::step] for span in self.spans]

    @cached_property
    def counts(self) -> list[int]:
        """Number of windows in each span, whether chosen or not."""
        return [*map(len, self._views)]

    @cached_property
    def _starts(self) -> IntArray:
        """The index of each span's first window, followed by the total, [spans + 1]."""
        return np.cumsum([0, *self.counts])

    def __len__(self) -> int:
        return int(self._starts[-1]) if self.chosen is None else len(self.chosen)

    def subset(self, rows: Rows) -> WindowSource:
        """Return the table of some rows, without reading them."""
        subset = replace(self, chosen=rows if self.chosen is None else self.chosen[rows])
        # An evaluation takes a subset for each client, and there may be as many spans as clients.
        vars(subset).update(_views=self._views, counts=self.counts, _starts=self._starts)
        return subset

    def find_span_indices(self, rows: IntArray) -> IntArray:
        """Return the index in `spans` of the token range that contains each row, [m]."""
        return self._starts.searchsorted(self.find_window_indices(rows), "right") - 1

    def find_window_indices(self, rows: IntArray) -> Rows:
        """Map row indices of this table, which may be a subset, to indices among all windows."""
        return rows if self.chosen is None else self.chosen[rows]

    def read(self, rows: IntArray, columns: range) -> IntArray:
        """Return some columns of the rows [m], which are in 0..n-1, as a new array [m, columns].

        Raises:
            FileRefused: A file has changed.
        """
        windows = self.find_window_indices(rows)
        result = np.empty((len(rows), len(columns)), np.int64)
        for index, in_span in self._group_by_span(rows):
            stream = self.spans[index].stream
            # Before the read, since reading a truncated map ends the process; and after it.
            stream.check_unchanged()
            view = self._views[index][:, columns.start : columns.stop]
            result[in_span] = view[windows[in_span] - self._starts[index]]
            stream.check_unchanged()
            if result.size > BLOCK_TOKENS // 2:
                stream.release_pages()
        return result

    def _group_by_span(self, rows: IntArray) -> Iterator[tuple[int, slice | np.ndarray]]:
        """Yield (span index, mask or slice of `rows`) for each span that contains any of them."""
        spans = self.find_span_indices(rows)
        if len(rows) and spans.min() == spans.max():
            # A slice is written much faster than a mask.
            yield int(spans[0]), slice(None)
        else:
            yield from ((index, spans == index) for index in set(spans.tolist()))

    def iterate_blocks(self, rows: range, columns: range) -> Iterator[tuple[slice, IntArray]]:
        """Read rows in consecutive blocks; yield (slice of `rows`, tokens [m, columns])."""
        step = max(1, BLOCK_TOKENS // self.context)
        for first in range(0, len(rows), step):
            part = rows[first : first + step]
            yield slice(first, first + step), self.read(np.arange(part.start, part.stop), columns)

    def find_token_range(self, columns: range) -> tuple[int, int]:
        """Return the smallest and the largest token in some columns of all rows."""
        # Then these columns cover each span without gaps.
        if self.chosen is None and len(columns) >= self.context:
            ranges = [
                stream.find_token_range(
                    start + columns.start, start + (n - 1) * self.context + columns.stop
                )
                for (_, stream, start, _), n in zip(self.spans, self.counts, strict=True)
            ]
            return min(low for low, _ in ranges), max(high for _, high in ranges)
        return self.scan_token_range(columns)

    def scan_token_range(self, columns: range) -> tuple[int, int]:
        """Return the smallest and largest token in `columns`, by a cached pass over all rows."""

        def compute() -> list[int]:
            each = [
                (part.min(), part.max())
                for _, part in self.iterate_blocks(range(len(self)), columns)
            ]
            return [int(np.min(each)), int(np.max(each))]

        key = f"extremes of columns {columns} in {self.fingerprint}"
        low, high = load_or_compute_scan(key, len(self) * self.context, compute)
        return low, high

    @cached_property
    def fingerprint(self) -> str:
        """A digest that changes with the rows, made from the scans of the streams."""
        spans = [(stream.scan.digest, start, stop) for _, stream, start, stop in self.spans]
        digest = hashlib.sha256(repr((spans, self.context, len(self))).encode())
        if self.chosen is not None:
            for part in iterate_row_slices(len(self.chosen)):
                digest.update(np.ascontiguousarray(self.chosen[part], "<i8").data)
        return digest.hexdigest()
