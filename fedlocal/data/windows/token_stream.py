"""The tokens of one file, and the scan that finds their range and their digest."""

import hashlib
import mmap
import time
from collections.abc import Callable
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.windows.scan_cache import load_or_compute_scan
from fedlocal.utils.reading import FileRefused

Tokens = NDArray[np.integer[Any]]

# Number of tokens that a pass reads at a time.
BLOCK_TOKENS = 1 << 18
# Resolution of file times in seconds: usually, and where a file system keeps whole seconds.
_TICK_SECONDS = 0.02
_COARSE_TICK_SECONDS = 2.0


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
        _wait_for_file_timestamp_tick(stamp)
        stream = _OPEN_STREAMS[path, stamp, max_tokens, format_name] = MappedStream(
            create_memmap(), max_tokens, path, stamp
        )
    return stream


def _wait_for_file_timestamp_tick(stamp: Stamp) -> None:
    """Sleep until a file's last change is older than the file system's timestamp resolution.

    Any later write then gets a timestamp other than that in `stamp`, and so can be detected.
    """
    tick = _TICK_SECONDS if stamp.changed % 10**9 else _COARSE_TICK_SECONDS
    if abs(age := (time.time_ns() - stamp.changed) / 1e9) < tick:
        time.sleep(tick - age)
