"""Print tracebacks and warnings without fedlocal's own frames, unless fedlocal has a bug."""

import os
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import dropwhile
from pathlib import Path
from traceback import FrameSummary, StackSummary, TracebackException
from typing import Any

from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.escaping import escape_control_characters
from fedlocal.utils.user_code import FEDLOCAL_FOLDERS, is_user_file

# Environment variable that keeps all frames.
FULL_TRACEBACK_VARIABLE = "FEDLOCAL_FULL_TRACEBACK"


def print_traceback(error: BaseException) -> None:
    """Print an exception with its notes, and the exceptions that led to it.

    If it passed through the user's code, each traceback begins at the user's first frame and omits
    fedlocal's frames.
    """
    report = TracebackException.from_exception(error)
    is_short = _has_user_frames(report) and os.environ.get(FULL_TRACEBACK_VARIABLE, "0") in (
        "",
        "0",
    )
    if is_short:
        for part in _walk_exception_chain(report):
            part.stack = _hide_internal_frames(part.stack)
    lines = [*report.format()]
    if is_short:
        lines += _suggest_namedtuple_fields(error)
        lines.append(
            f"(fedlocal's own frames are hidden; {FULL_TRACEBACK_VARIABLE}=1 shows them)\n"
        )
    print("".join(lines), end="", file=sys.stderr)


@contextmanager
def shorten_warnings() -> Iterator[None]:
    """Within the context, show fedlocal's `UserWarning`s without file name and source line."""
    original = warnings.formatwarning

    def format_warning(message: object, category: type, filename: str, *place: Any) -> str:
        if category is UserWarning and filename.startswith(FEDLOCAL_FOLDERS):
            return f"fedlocal: {escape_control_characters(str(message))}\n"
        return original(message, category, filename, *place)  # type: ignore[arg-type]

    warnings.formatwarning = format_warning
    try:
        yield
    finally:
        warnings.formatwarning = original


def _has_user_frames(exception: TracebackException) -> bool:
    """Return whether an exception, or one that it was raised from, passed through user code."""
    cause = exception.__cause__
    return any(map(_is_user_frame, exception.stack)) or (
        cause is not None and _has_user_frames(cause)
    )


def _walk_exception_chain(exception: TracebackException) -> Iterator[TracebackException]:
    """Yield an exception and, recursively, its causes and contexts."""
    yield exception
    for earlier in filter(None, (exception.__cause__, exception.__context__)):
        yield from _walk_exception_chain(earlier)


def _hide_internal_frames(stack: StackSummary) -> StackSummary:
    """Return the stack from the user's first frame onward, without fedlocal's frames."""
    frames = dropwhile(lambda frame: not _is_user_frame(frame), stack)
    return StackSummary(
        frame for frame in frames if not frame.filename.startswith(FEDLOCAL_FOLDERS)
    )


def _is_user_frame(frame: FrameSummary) -> bool:
    """Return whether a traceback frame is in a source file of the user, not of a library."""
    # Generated code and compiled extensions have names such as <string> and lib.pyx.
    return Path(frame.filename).is_absolute() and is_user_file(frame.filename)


def _suggest_namedtuple_fields(error: BaseException) -> list[str]:
    """For an AttributeError on a fedlocal NamedTuple, return a line with its fields; else []."""
    if not isinstance(error, AttributeError):
        return []
    kind = type(error.obj)
    fields = getattr(kind, "_fields", ())
    if not fields or not kind.__module__.startswith("fedlocal."):
        return []
    near = did_you_mean(error.name or "", fields)
    return [f"The attributes of this object are {', '.join(fields)}{near}\n"]
