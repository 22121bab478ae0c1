"""Token streams in files, and their windows, which are read by their row numbers."""

import hashlib
import json
import mmap
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from fedlocal.utils.arrays import IntArray, Rows, iterate_row_slices
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.machine.systems import find_cache_folder

Tokens = NDArray[np.integer[Any]]

# Number of tokens that a pass reads at a time.
BLOCK_TOKENS = 1 << 18
# Resolution of file times in seconds: usually, and where a file system keeps whole seconds.
_TICK_SECONDS = 0.02
_COARSE_TICK_SECONDS = 2.0

# A pass over fewer tokens takes milliseconds, and leaves no file.
MIN_CACHED_TOKENS = 1 << 20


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
            blocks = self.iterate_blocks(range(len(self)), columns)
            each = [(part.min(), part.max()) for _, part in blocks]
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


@dataclass(frozen=True, eq=False, kw_only=True)
class WindowSourceWithCopies(WindowSource):
    """The n token windows of another source, followed by m modified copies of some of them.

    Data poisoning attacks add examples this way without loading the originals. The inherited row
    selection `chosen` indexes all n + m rows.

    Attributes:
        original: The source of the first n rows.
        copied: Indices of the original rows that are copied, [m].
        labels: Lookup table that turns token t of a copy into `labels[t]`; None keeps the tokens.
        stored: Explicit tokens of the copies, [m, T]; None reads them from the original rows.
        first: The position within a window at which the `stored` tokens begin.
    """

    original: WindowSource
    copied: Rows
    labels: IntArray | None = None
    stored: IntArray | None = None
    first: int = 0

    def __len__(self) -> int:
        return len(self.original) + len(self.copied) if self.chosen is None else len(self.chosen)

    def read(self, rows: IntArray, columns: range) -> IntArray:
        originals = self.find_window_indices(rows).astype("i8")
        count = len(self.original)
        is_copy = originals >= count
        copies = originals[is_copy] - count
        originals[is_copy] = self.copied[copies]
        tokens = self.original.read(originals, columns)
        if self.labels is not None:
            tokens[is_copy] = self.labels[tokens[is_copy]]
        if self.stored is not None:
            start = columns.start - self.first
            tokens[is_copy] = self.stored[copies, start : start + len(columns)]
        return tokens

    def find_token_range(self, columns: range) -> tuple[int, int]:
        return self.scan_token_range(columns)

    @cached_property
    def fingerprint(self) -> str:
        labels = None if self.labels is None else self.labels.tolist()
        parts = super().fingerprint, self.original.subset(self.copied).fingerprint, labels
        digest = hashlib.sha256(repr((self.original.fingerprint, parts)).encode())
        if self.stored is not None:
            digest.update(np.ascontiguousarray(self.stored).data)
        return digest.hexdigest()


class Stamp(NamedTuple):
    """File metadata that identifies one version of a file.

    Attributes:
        inode: The inode number.
        size: Size in bytes.
        modified: Time of the last write (mtime), in nanoseconds.
        changed: Time of the last status change (ctime), in nanoseconds.
    """

    inode: int
    size: int
    modified: int
    changed: int

    @classmethod
    def from_path(cls, path: Path) -> Stamp:
        """Read a file's current inode, size and timestamps."""
        stat = path.stat()
        return cls(stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)


class TokenScan(NamedTuple):
    """A token file's hash, and the token range in each block of `BLOCK_TOKENS` tokens.

    Attributes:
        digest: SHA-256 hash of all tokens.
        lows: The smallest token of each block.
        highs: The largest token of each block.
    """

    digest: str
    lows: list[int]
    highs: list[int]


class TokenStream:
    """A sequence of tokens [n] in memory, with a cached digest and token range.

    Attributes:
        tokens: The tokens, of any integer type.
    """

    def __init__(self, tokens: Tokens) -> None:
        self.tokens = tokens

    @cached_property
    def scan(self) -> TokenScan:
        """The digest of the tokens and each block's token range, computed on first use."""
        return self._scan_tokens()

    def _scan_tokens(self) -> TokenScan:
        """Compute the digest and each block's token range in one pass."""
        digest = hashlib.sha256(self.tokens.dtype.str.encode())
        lows = []
        highs = []
        for start in range(0, len(self.tokens), BLOCK_TOKENS):
            block = self.tokens[start : start + BLOCK_TOKENS]
            self.check_unchanged()
            digest.update(block.data)
            lows.append(int(block.min()))
            highs.append(int(block.max()))
            self.release_pages()
        self.check_unchanged()
        return TokenScan(digest.hexdigest(), lows, highs)

    def find_token_range(self, start: int, stop: int) -> tuple[int, int]:
        """Return the smallest and the largest of tokens[start:stop], reading two blocks at most."""
        first = -(-start // BLOCK_TOKENS)
        last = stop // BLOCK_TOKENS
        candidates = [*self.scan.lows[first:last], *self.scan.highs[first:last]]
        self.check_unchanged()
        for edge in (
            (start, min(first * BLOCK_TOKENS, stop)),
            (max(last * BLOCK_TOKENS, start), stop),
        ):
            if len(tokens := self.tokens[slice(*edge)]):
                candidates += int(tokens.min()), int(tokens.max())
        return min(candidates), max(candidates)

    def check_unchanged(self) -> None:
        """Raise FileRefused if the tokens may differ from those that were scanned."""

    def release_pages(self) -> None:
        """Release the memory pages that a long read has made resident."""


class MappedStream(TokenStream):
    """Tokens [n] in a memory-mapped file, whose hash and token ranges are cached on disk."""

    def __init__(
        self, mapped: np.memmap[Any, Any], max_tokens: int | None, path: Path, stamp: Stamp
    ) -> None:
        """Wrap the first `max_tokens` tokens; `stamp` was taken before the file was mapped."""
        super().__init__(np.asarray(mapped)[:max_tokens])
        self._map: Any = mapped.base
        self._path = path
        self._stamp = stamp
        self._layout = f"{mapped.dtype.str} from byte {mapped.offset}"

    def _scan_tokens(self) -> TokenScan:
        tokens = f"{len(self.tokens)} tokens of {self._layout}"
        key = f"scan of {tokens} by {BLOCK_TOKENS} in {self._path}, {self._stamp}"
        return TokenScan(*load_or_compute_scan(key, len(self.tokens), super()._scan_tokens))

    def check_unchanged(self) -> None:
        """Raise FileRefused if the file was written to; a map outlives deletion and renaming."""
        try:
            now = Stamp.from_path(self._path)
            before = self._stamp
        except FileNotFoundError:
            return
        if now.inode == before.inode and (now.size, now.modified) != (before.size, before.modified):
            raise FileRefused(
                f"{self._path} has changed while its tokens were in use; restore it and resume the"
                " run, or start a new run"
            )

    def release_pages(self) -> None:
        """Release the mapped pages to the OS cache; job schedulers count them as process memory."""
        if hasattr(mmap, "MADV_DONTNEED"):
            self._map.madvise(mmap.MADV_DONTNEED)


# A map holds a file descriptor, so the jobs of a sweep share it.
_OPEN_STREAMS = WeakValueDictionary[tuple[Path, Stamp, int | None, str], MappedStream]()


def open_mapped_stream(
    path: Path,
    max_tokens: int | None,
    format_name: str,
    create_memmap: Callable[[], np.memmap[Any, Any]],
) -> MappedStream:
    """Memory-map a token file, or reuse this process's open map of the same, unchanged file.

    Args:
        path: The token file.
        max_tokens: Number of tokens to use from the start of the file; None for all.
        format_name: A label for how the bytes are interpreted, such as "npy". A map is reused only
            with the same label and token limit.
        create_memmap: Creates the memory map if none can be reused.
    """
    path = path.resolve()
    stamp = Stamp.from_path(path)
    stream = _OPEN_STREAMS.get((path, stamp, max_tokens, format_name))
    if stream is None:
        # Wait until the last change is older than the resolution of the file system's timestamps.
        # Any later write then gets a timestamp other than that in `stamp`, and so can be detected.
        tick = _TICK_SECONDS if stamp.changed % 10**9 else _COARSE_TICK_SECONDS
        if abs(age := (time.time_ns() - stamp.changed) / 1e9) < tick:
            time.sleep(tick - age)
        stream = MappedStream(create_memmap(), max_tokens, path, stamp)
        _OPEN_STREAMS[path, stamp, max_tokens, format_name] = stream
    return stream


def load_or_compute_scan(key: str, num_tokens: int, compute: Callable[[], Any]) -> Any:
    """Return the result of a scan over tokens from the disk cache, or compute and cache it.

    A damaged entry is computed again. A folder that cannot be written only costs time.

    Args:
        key: Everything that the result depends on.
        num_tokens: Number of tokens that the scan reads.
        compute: Runs the scan, and returns a value that JSON preserves.
    """
    if num_tokens < MIN_CACHED_TOKENS:
        return compute()
    # `Path.home` raises RuntimeError for a user without a home folder, as in some containers.
    with suppress(OSError, RuntimeError, ValueError, TypeError):
        result, checksum = json.loads(_get_entry_path(key).read_bytes())
        if checksum == _digest_json(key, result):
            return result
    result = compute()
    with suppress(OSError, RuntimeError):
        _get_entry_path(key).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(_get_entry_path(key), json.dumps([result, _digest_json(key, result)]))
    return result


def _get_entry_path(key: str) -> Path:
    """Return the path of the cache file for the token scan that `key` identifies."""
    return find_cache_folder() / "scans" / f"{_digest_json(key)}.json"


def _digest_json(*values: Any) -> str:
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()
