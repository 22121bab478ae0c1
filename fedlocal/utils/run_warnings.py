"""Give warnings, and collect them for the run that caused them.

Code warns through `get_logger`, with `warn` or with `print_warning`. Each of them also adds the
message to the `WarningLog` of the current context, so the jobs of a stack keep separate logs.
This module imports nothing of fedlocal, so that every package can use it.
"""

import logging
import os
import re
import sys
import threading
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from threading import Thread, current_thread, main_thread
from typing import Any, NamedTuple, cast
from weakref import WeakSet

# The category of a message that is not a Python warning.
LOG_CATEGORY = "log"
MAX_MESSAGES = 500
# The limit for messages that differ only in numbers, such as a round or a list of clients.
MAX_SIMILAR = 10
MAX_CHARACTERS = 2000
OVERFLOW_MESSAGE = "further warnings were not stored, because there were too many"

_NUMBERS = re.compile(r"(?<!\w)-?\d(?:[\d.]|e[+-]|, -?\d)*")
_PACKAGES = ("fedlocal", "partitions", "strategies")

# Guards all logs and their files. A forked process must not inherit it from another thread.
LOG_LOCK = threading.RLock()
if sys.platform != "win32":
    os.register_at_fork(
        before=LOG_LOCK.acquire, after_in_parent=LOG_LOCK.release, after_in_child=LOG_LOCK.release
    )


class WarningLog:
    """The distinct warning messages of a run, limited in number and length.

    Attributes:
        messages: Maps each message text to its category, in order of first occurrence. The category
            is the name of the warning class, or "log" for a message that is not a Python warning.
        on_change: Optional function that is called after new messages were added.
    """

    def __init__(self, messages: Mapping[str, str] | None = None) -> None:
        self.messages: dict[str, str] = {}
        self.on_change: Callable[[], None] | None = None
        self._similar = Counter[str]()
        self.extend(messages or {})

    def extend(self, messages: Mapping[str, str]) -> None:
        """Add the messages that are new, with their categories; past a limit, add one notice."""
        with LOG_LOCK:
            count = len(self.messages)
            for text, category in messages.items():
                message = text[:MAX_CHARACTERS]
                if message in self.messages:
                    continue
                pattern = _NUMBERS.sub("0", message)
                if len(self.messages) >= MAX_MESSAGES or self._similar[pattern] >= MAX_SIMILAR:
                    self.messages[OVERFLOW_MESSAGE] = LOG_CATEGORY
                else:
                    self.messages[message] = category
                    self._similar[pattern] += 1
            if self.on_change is not None and len(self.messages) > count:
                self.on_change()

    def prepend(self, messages: Mapping[str, str]) -> None:
        """Insert earlier messages before the present ones."""
        merged = {**messages, **self.messages}
        self.clear()
        self.extend(merged)

    def clear(self) -> None:
        """Remove all messages."""
        self.messages.clear()
        self._similar.clear()


class _WarningCollectionScope(NamedTuple):
    """The record of one active `with collect_warnings()` block.

    Attributes:
        log: The collection that receives the warnings issued inside the block.
        enclosing: The collection of the surrounding block, or None if the block is not nested.
        thread: The thread that entered the block.
    """

    log: WarningLog
    enclosing: WarningLog | None
    thread: Thread


class _ThreadWarningRouter:
    """Decides which run's `WarningLog` receives a warning that a worker thread issues.

    The current log is held in a context variable, which new threads do not inherit. This class
    therefore tracks the active `collect_warnings` blocks and the threads started inside them. It
    chooses a log only if the thread cannot belong to another run.
    """

    def __init__(self) -> None:
        self._blocks: list[_WarningCollectionScope] = []
        # Threads that were started inside and outside of blocks. A pool may serve several runs.
        self._inside = WeakSet[Thread]()
        self._outside = WeakSet[Thread]()
        # Logs of the private runs whose work may continue in some thread.
        self._private = set[WarningLog]()

    def enter(self, block: _WarningCollectionScope, is_private: bool) -> None:
        """Register a `collect_warnings` context; `is_private` marks differential privacy."""
        with LOG_LOCK:
            if not self._blocks:
                self._outside.update(set(threading.enumerate()).difference(self._inside))
                if threading.active_count() == 1:
                    self._private.clear()
            if is_private:
                self._private.add(block.log)
            self._blocks.append(block)

    def leave(self, block: _WarningCollectionScope) -> None:
        """Unregister a `collect_warnings` context, and remember the threads started inside it."""
        with LOG_LOCK:
            self._blocks.remove(block)
            self._inside.update(set(threading.enumerate()).difference(self._outside))

    def find_log(self) -> WarningLog | None:
        """Return the log of the only active run, unless this thread may work for another one."""
        enclosing = {block.enclosing for block in self._blocks}
        active = {block.log for block in self._blocks} - enclosing
        # If runs have threads of their own, this thread may be preparing a private one.
        is_threaded = any(block.thread is not main_thread() for block in self._blocks)
        if is_threaded or current_thread() in self._outside or self._private - active:
            return None
        return active.pop() if len(active) == 1 else None


def _record_log_message(record: logging.LogRecord) -> None:
    """Add a logging record's message to the current warning log."""
    # The handler that shows a record reports arguments that do not fit its format.
    with suppress(TypeError, ValueError, KeyError):
        record_warning(record.getMessage())


class _CollectingHandler(logging.Handler):
    """A logging handler that copies warnings into the current `WarningLog`."""

    def emit(self, record: logging.LogRecord) -> None:
        _record_log_message(record)
        # Python prints a record by itself only if it finds no handler, and it has found this one.
        if logging.lastResort is None:
            return
        if not has_output_handler(logging.getLogger(record.name)):
            logging.lastResort.handle(record)


class RecordingLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger that also stores each warning in the current run's `WarningLog`.

    The warning is stored even if the logging level or a filter keeps it from being shown.
    """

    def warning(self, msg: object, *args: object, stacklevel: int = 1, **kwargs: Any) -> None:
        """Add a warning to the current `WarningLog`, and log it as `logging.Logger` does."""
        _record_log_message(logging.LogRecord(self.name, logging.WARNING, "", 0, msg, args, None))
        self.logger.warning(msg, *args, stacklevel=stacklevel + 1, **kwargs)


def get_logger(name: str) -> RecordingLogger:
    """Return a module's logger, whose warnings are also recorded for the current run."""
    return RecordingLogger(logging.getLogger(name))


_COLLECTOR = _CollectingHandler(logging.WARNING)
_pending = WarningLog()
_router = _ThreadWarningRouter()
_current = ContextVar[WarningLog | None]("warning_log", default=None)
_is_suppressed = ContextVar("warnings_suppressed", default=False)


def _install_collecting_handler() -> None:
    """Attach the handler that records warnings to the loggers of fedlocal's packages."""
    for package in _PACKAGES:
        logging.getLogger(package).addHandler(_COLLECTOR)


_install_collecting_handler()


def pop_pre_run_warnings() -> WarningLog:
    """Return the warnings that were issued while no run was active, and clear their buffer.

    The next run thus keeps the warnings about its setup, such as the partitioning of its data. Each
    message gets the prefix "before the run: ".
    """
    taken = {f"before the run: {text}": category for text, category in _pending.messages.items()}
    _pending.clear()
    return WarningLog(taken)


def has_output_handler(logger: logging.Logger) -> bool:
    """Return whether a logger, or an ancestor that it propagates to, has a handler for output.

    Every handler counts except fedlocal's own, which collects warnings for the current run.
    """
    if any(handler is not _COLLECTOR for handler in logger.handlers):
        return True
    return logger.propagate and logger.parent is not None and has_output_handler(logger.parent)


@contextmanager
def collect_warnings(
    into: WarningLog | None = None, is_private: bool = False
) -> Iterator[WarningLog]:
    """Collect the warnings that fedlocal issues inside the context, and yield their `WarningLog`.

    The warnings are still shown. If contexts are nested, only the innermost one collects them.

    Args:
        into: The log to add to; None creates a new one.
        is_private: Whether the enclosed run uses differential privacy. Warnings from its worker
            threads then never reach another run's log, even after the context has ended.
    """
    # Hydra's configuration of logging may have removed it.
    _install_collecting_handler()
    into = into or WarningLog()
    block = _WarningCollectionScope(into, _current.get(), current_thread())
    _router.enter(block, is_private)
    token = _current.set(into)
    try:
        yield into
    finally:
        _router.leave(block)
        _current.reset(token)


def get_warning_log() -> WarningLog:
    """Return the `WarningLog` that currently collects warnings, or a throwaway one if none does."""
    return _find_active_warning_log() or WarningLog()


def _find_active_warning_log() -> WarningLog | None:
    """Return the `WarningLog` of the innermost active `collect_warnings` block, or None.

    A worker thread without a block of its own gets the log of the active run, provided that the
    thread cannot belong to another run.
    """
    with LOG_LOCK:
        return _current.get() or _router.find_log()


def record_warnings(messages: Mapping[str, str]) -> None:
    """Store warnings, given as {message: category name}, for the current run without showing them.

    If no run is active, the main thread's warnings are kept for the next run. Inside
    `suppress_warnings`, only messages of the category "log" are stored.
    """
    if _is_suppressed.get():
        messages = {text: kind for text, kind in messages.items() if kind == LOG_CATEGORY}
    if (collected := _find_active_warning_log()) is not None:
        collected.extend(messages)
    # Another thread may belong to a private run, whose warnings must not reach the next run.
    elif current_thread() is main_thread():
        _pending.extend(messages)


def record_warning(message: str, category: type[Warning] | None = None) -> None:
    """Store a warning in the current run's `WarningLog`, without showing it.

    `category` is the class of a Python warning, or None for a logged or printed message.
    """
    record_warnings({message: LOG_CATEGORY if category is None else category.__name__})


def warn(message: str, category: type[Warning] = UserWarning, stacklevel: int = 1) -> None:
    """Issue a warning as `warnings.warn` does, and also store it in the current run's `WarningLog`.

    Scripts often ignore all Python warnings in order to silence other libraries. During a run, the
    message is then shown through `logging` instead.
    """
    collected = get_warning_log()
    count = len(collected.messages)
    record_warning(message, category)
    if len(collected.messages) > count and _is_ignored_by_catch_all(message, category):
        log_warning_once(get_logger(__name__), message)
    warnings.warn(message, category, stacklevel=stacklevel + 1)  # noqa: TID251


def _is_ignored_by_catch_all(message: str, category: type[Warning]) -> bool:
    """Return whether this warning is hidden by a catch-all such as `simplefilter("ignore")`.

    The result is False if a filter for this particular message or category takes precedence.
    """
    for action, pattern, filtered, module, _ in warnings.filters:
        if not module and issubclass(category, filtered) and re.match(pattern or "", message):
            return action == "ignore" and filtered is Warning and not pattern
    return False


def print_warning(message: str) -> None:
    """Print a warning on standard error, and store it in the current run's `WarningLog`."""
    record_warning(message)
    print(f"fedlocal: {message}", file=sys.stderr)


def log_warning_once(logger: RecordingLogger, message: str) -> None:
    """Show a warning through `logger` only once per process.

    Every call still stores the message in the current run's `WarningLog`, so later runs in the same
    process have it too.
    """
    record_warning(message)
    if logger.isEnabledFor(logging.WARNING):
        _log_first_occurrence(logger.logger, message)


@lru_cache(maxsize=MAX_MESSAGES)
def _log_first_occurrence(logger: logging.Logger, message: str) -> None:
    """Log a warning, unless this function's `lru_cache` has seen the same logger and message."""
    logger.warning("%s", message)


@contextmanager
def suppress_warnings() -> Iterator[None]:
    """Hide Python warnings inside the context, and keep them out of the run's `WarningLog`.

    This is used, for example, while testing whether a model works under `vmap`.
    """
    token = _is_suppressed.set(True)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        _is_suppressed.reset(token)


@contextmanager
def show_warnings_once() -> Iterator[None]:
    """Show each distinct Python warning only once inside the context.

    Python's own deduplication does not suffice, since every `warnings.catch_warnings` resets it.
    """
    show = warnings.showwarning
    shown = set[tuple[str, Any]]()
    is_active = True

    def show_new(message: Warning | str, category: type[Warning], *place: Any) -> None:
        if not is_active or (str(message), category) not in shown:
            shown.add((str(message), category))
            show(message, category, *place)

    warnings.showwarning = cast(Any, show_new)
    try:
        yield
    finally:
        is_active = False
        # A library, or another job of a stack, may have set a function that calls this one.
        if warnings.showwarning is show_new:
            warnings.showwarning = show


@contextmanager
def silence_warnings() -> Iterator[None]:
    """Suppress log messages up to WARNING in the block, and keep them out of the run's records.

    This is for data or settings that are discarded afterwards.
    """
    level = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with collect_warnings():
            yield
    finally:
        logging.disable(level)
