"""Standard output and error streams that survive a closed terminal or pipe, or a full disk."""

import io
import logging
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from tempfile import TemporaryFile
from typing import IO, Any

from fedlocal.utils.machine.systems import is_windows
from fedlocal.utils.text import escape_control_characters


class ErrorIgnoringFile(io.FileIO):
    """File that ignores write errors and discards the unwritten data."""

    ignored: type[OSError] = OSError

    def write(self, data: Any) -> int:
        """Write data, and report all bytes as written if that fails."""
        try:
            return super().write(data)
        except self.ignored:
            return memoryview(data).nbytes


class OneLine(logging.Formatter):
    """Log formatter that keeps each fedlocal message on one line, by escaping control characters.

    A message may quote a user's text with newlines. Messages of other libraries are not escaped.
    """

    def formatMessage(self, record: logging.LogRecord) -> str:
        """Format a record, escaping control characters if it comes from fedlocal."""
        text = super().formatMessage(record)
        return escape_control_characters(text) if record.name.startswith("fedlocal") else text


class DuplicateLogFilter:
    """A logging filter that shows each message once per sweep, across its forked processes."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None

    @contextmanager
    def suppress_duplicates(self) -> Iterator[None]:
        """Suppress duplicate messages inside the context."""
        with TemporaryFile("a+b", buffering=0) as self._file:
            yield

    def is_new(self, text: str) -> bool:
        """Record a text, and return whether it has not been seen before.

        Outside of `suppress_duplicates`, the result is always True.
        """
        if self._file is None or self._file.closed:
            return True
        digest = sha256(text.encode(errors="replace")).digest()
        self._file.seek(0)
        if new := digest not in self._file.read():
            self._file.write(digest)
        return new

    def filter(self, record: logging.LogRecord) -> bool:
        """Let a message of fedlocal pass once; see `logging.Filter`."""
        return not record.name.startswith("fedlocal") or self.is_new(record.getMessage())


NOTICES = DuplicateLogFilter()


def escape_unencodable_output() -> None:
    """Let `sys.stdout` escape what its encoding lacks, as in a file or a pipe on Windows."""
    stream = sys.stdout
    if stream is not sys.__stdout__ or not isinstance(stream, io.TextIOWrapper):
        return
    if not stream.encoding.lower().startswith("utf"):
        stream.reconfigure(errors="backslashreplace")


def ignore_stdio_errors(ignored: type[OSError] = OSError) -> None:
    """Replace `sys.stdout` and `sys.stderr` with streams that ignore write errors.

    A run then survives a closed terminal or pipe. A stream that another program has already
    replaced, as notebooks do, is left alone. A command whose output is its result ignores only
    `BrokenPipeError`, so that it still reports a full disk.
    """
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        # Other programs, such as notebooks, put streams of their own in these places.
        if stream is not None and stream is getattr(sys, f"__{name}__"):
            # Only Python's own stream can write Unicode to a console of Windows.
            if is_windows() and stream.isatty():
                # The device NUL counts as a console too, but has a code page.
                escape_unencodable_output()
                continue
            stream.flush()
            file = ErrorIgnoringFile(stream.fileno(), "w", closefd=False)
            file.ignored = ignored
            tolerant_stream = io.TextIOWrapper(
                file if stream.write_through else io.BufferedWriter(file),
                stream.encoding,
                # Escape what the terminal cannot encode; by default only stderr does so.
                "backslashreplace",
                line_buffering=stream.line_buffering,
                write_through=stream.write_through,
            )
            setattr(sys, name, tolerant_stream)


def show_lines(lines: Iterable[str]) -> None:
    """Print lines without their control characters."""
    for line in lines:
        print(escape_control_characters(line), flush=True)
