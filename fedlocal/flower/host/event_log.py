"""The dated log in the folder of a deployed run or of a node. This module has light imports."""

import logging
import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from fedlocal.utils.checks import list_causes
from fedlocal.utils.files.run_layout import EVENTS
from fedlocal.utils.files.writing import OWNER_ONLY_MODE
from fedlocal.utils.run_warnings import WarningLog, collect_warnings
from fedlocal.utils.text import escape_control_characters

# The warnings that this process has logged in a site's current run, by the site's folder.
_SITE_WARNINGS: dict[str, WarningLog] = {}


def add_timestamp(text: str) -> str:
    """Escape a text to one line, and prefix it with the current UTC time."""
    return f"{datetime.now(UTC).isoformat(timespec='seconds')}  {escape_control_characters(text)}"


def append_event(folder: Path | str | None, text: str) -> None:
    """Append a timestamped line to the event log in a run's or node's folder.

    Nothing happens if `folder` is None or "". Write errors are ignored.
    """
    if folder:
        # A line may quote a site's data.
        path = Path(folder, EVENTS)
        opener = partial(os.open, mode=OWNER_ONLY_MODE)
        with suppress(OSError), open(path, "a", encoding="utf-8", opener=opener) as file:
            file.write(f"{add_timestamp(text)}\n")


def describe_error(error: BaseException) -> str:
    """Format an error as "Type: message", followed by the `__notes__` of it and of its causes.

    The notes name the files that the error concerns.
    """
    notes = (note for one in list_causes(error) for note in getattr(one, "__notes__", ()))
    return "; ".join([f"{type(error).__name__}: {error}", *notes])


def append_error(folder: Path | str | None, error: BaseException) -> None:
    """Append an error's type and message to the event log in `folder`, if a folder is given."""
    append_event(folder, f"error: {describe_error(error)}")


@contextmanager
def capture_warnings_in_site_log(folder: str, is_new_run: bool) -> Iterator[None]:
    """Append the warnings issued in the `with` block to a site's event log, once per run each.

    Nothing is recorded if `folder` is "". A new run forgets the warnings that were logged so far.
    """
    if not folder:
        yield
        return
    collected = _SITE_WARNINGS.setdefault(folder, WarningLog())
    if is_new_run:
        collected.clear()
    with collect_warnings(collected, is_private=True):
        num_logged = len(collected.messages)
        try:
            yield
        finally:
            for message in [*collected.messages][num_logged:]:
                append_event(folder, f"warning: {message}")


class _WarningHandler(logging.Handler):
    """Logging handler that appends warnings to a folder's event log."""

    def __init__(self, folder: Path | None) -> None:
        super().__init__(logging.WARNING)
        self._folder = folder

    def emit(self, record: logging.LogRecord) -> None:
        append_event(self._folder, f"warning: {record.getMessage()}")


@contextmanager
def record_warnings_and_errors(folder: Path | None) -> Iterator[None]:
    """Append the warnings and any exception of the `with` block to the event log in `folder`.

    Warnings are still shown, and the exception propagates. Nothing is written if `folder` is None.
    """
    logger = logging.getLogger("fedlocal")
    handler = _WarningHandler(folder)
    show = warnings.showwarning

    def show_and_record(message: Warning | str, *args: Any, **kwargs: Any) -> None:
        append_event(folder, f"warning: {message}")
        show(message, *args, **kwargs)

    logger.addHandler(handler)
    warnings.showwarning = show_and_record
    try:
        yield
    except Exception as error:
        append_error(folder, error)
        raise
    finally:
        warnings.showwarning = show
        logger.removeHandler(handler)
