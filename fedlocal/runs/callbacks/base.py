"""The base class of callbacks, their snapshot of the run, their dispatch, and simple callbacks."""

import csv
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from difflib import get_close_matches
from functools import cached_property
from pathlib import Path
from typing import Any, TextIO

from torch import nn

from fedlocal.rounds.metrics import Row
from fedlocal.rounds.progress import Progress, expand_deduplicated_tensors, is_finished
from fedlocal.runs.loop import Trainer
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.run_result import fetch_remote_client_params
from fedlocal.utils.machine.interrupt import Interrupted
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# The methods that a callback may define.
CALLBACK_METHODS = ("on_start", "on_round", "on_evaluate", "on_end")


class Snapshot:
    """A view of a run between two rounds. It returns copies, so changes do not affect the run.

    Attributes:
        round: Number of completed rounds.
        rounds: Total number of rounds of the run.
        is_finished: Whether the run has completed.
        trainer: The internal object that computes the rounds.
    """

    round: int
    rounds: int
    is_finished: bool
    trainer: Trainer

    def __init__(self, trainer: Trainer, progress: Progress) -> None:
        self.trainer = trainer
        self._progress = progress
        self.round = progress.state.round_index
        self.rounds = trainer.settings.rounds
        # The lists of a run grow while a snapshot is kept.
        self.is_finished = is_finished(trainer.settings, progress)

    @property
    def divergence(self) -> str:
        """The reason why the divergence guard ended the run after this round; "" if it did not."""
        return self._progress.state.divergence

    @property
    def row(self) -> Row:
        """Metrics of the last round; {} before the first."""
        return dict(self._progress.history[self._num_rows - 1]) if self._num_rows else {}

    @property
    def history(self) -> list[Row]:
        """Metrics of all rounds so far."""
        return [dict(row) for row in self._progress.history[: self._num_rows]]

    @property
    def _num_rows(self) -> int:
        """The number of rows of metrics; a run without rounds has one, once it is scored."""
        return self.round if self.trainer.settings.rounds else len(self._progress.history)

    @property
    def progress(self) -> Progress:
        """The state from which the run can be resumed; do not write to its tensors."""
        return expand_deduplicated_tensors(self.compact_progress)

    @property
    def compact_progress(self) -> Progress:
        """`progress` as the run stores it, with one copy of the tensors that clients share."""
        progress = self._progress
        return progress._replace(
            history=progress.history[: self.round], records=progress.records[: self.round]
        )

    @cached_property
    def result(self) -> Result:
        """The result as if the run ended now, with any selected round; computed on first access."""
        return fetch_remote_client_params(self.trainer.build_result(self.compact_progress))

    @property
    def model(self) -> nn.Module:
        """The global model in eval mode, or the mean model if the clients' models differ."""
        return self.trainer.build_model(self._progress)

    def client_model(self, client: int) -> nn.Module:
        """Return one client's model after this round, in eval mode. See `Result.client_model`."""
        return self.result.last.client_model(client)


class Callback:
    """Base class of callbacks. Override the methods that you need; each receives a `Snapshot`.

    Attributes:
        every: Rounds between two calls of `on_round`, which is also called after the last round.
    """

    every: int = 1

    def on_start(self, run: Snapshot) -> None:
        """Called before the first round, and when a run resumes."""

    def on_round(self, run: Snapshot) -> None:
        """Called after every `every`-th round."""

    def on_evaluate(self, run: Snapshot) -> None:
        """Called after every round with an evaluation, before `on_round`."""

    def on_end(self, run: Snapshot) -> None:
        """Called after the last round, or on an interruption (`run.is_finished` is then False)."""


class ResourceOwningCallback(ABC):
    """A callback that owns a resource which other callbacks may still use in their `on_end`."""

    @abstractmethod
    def close(self) -> None:
        """Called after the `on_end` of all callbacks."""


class OnRound(Callback):
    """Calls a function with the row of metrics of each round."""

    def __init__(self, function: Callable[[Row], None]) -> None:
        self._function = function

    def on_round(self, run: Snapshot) -> None:
        self._function(run.row)


class MetricsFile(Callback):
    """Callback that writes each round's metrics to a CSV file; undefined values are empty cells."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: TextIO | None = None
        self._writer: csv.DictWriter[str] | None = None

    def __enter__(self) -> MetricsFile:
        self._file = self._path.open("w", newline="", encoding="utf-8")
        return self

    def __exit__(self, *error: object) -> None:
        if self._file is not None:
            self._file.close()

    def on_start(self, run: Snapshot) -> None:
        """Open the file, and write the rows of the rounds that a resumed run has completed."""
        self.__enter__()
        for row in run.history:
            self.log(row)

    def on_round(self, run: Snapshot) -> None:
        row = run.row
        if self._writer is None or row.keys() <= {*self._writer.fieldnames}:
            self.log(row)
            return
        # A hook of a `fedlocal.Method` has added a column, so the header changes.
        self.on_end(run)
        self._writer = None
        self.on_start(run)

    def on_end(self, run: Snapshot) -> None:
        """Close the file."""
        self.__exit__()

    def log(self, row: dict[str, Any]) -> None:
        """Append one round's metrics. The keys of the first row become the header."""
        assert self._file is not None, "use this as a context manager"
        if self._writer is None:
            self._writer = csv.DictWriter(self._file, fieldnames=list(row))
            self._writer.writeheader()
        self._writer.writerow(row)
        self._file.flush()


class StopAtSignal(Callback):
    """Callback that ends a run after the round in which an OS signal, such as Ctrl-C, arrived."""

    def __init__(self, held: Sequence[int], folder: Path | None = None) -> None:
        """Watch `held`, the list that `defer_signals` fills; `folder` is the run's folder."""
        self._pending_signals = held
        self._folder = folder

    def on_round(self, run: Snapshot) -> None:
        """Raise Interrupted if there was a signal."""
        if self._pending_signals:
            place = f"after round {run.round} of {run.rounds}"
            raise Interrupted(place, self._folder, self._pending_signals[0])


class Callbacks:
    """Dispatches the events of one run to its callbacks.

    As a context manager it calls `on_start` on entry, and `on_end` on exit, even after an error.
    """

    def __init__(self, trainer: Trainer, progress: Progress, callbacks: Iterable[Any]) -> None:
        self._trainer = trainer
        self._progress = progress
        self._callbacks = [*callbacks]

    def __enter__(self) -> Callbacks:
        self._dispatch("on_start", self._callbacks)
        return self

    def __exit__(self, *error: object) -> None:
        snapshot = Snapshot(self._trainer, self._progress)
        with ExitStack() as stack:
            # An exit stack calls every callback even if one fails, in reverse order of entry.
            for callback in self._callbacks:
                if isinstance(callback, ResourceOwningCallback):
                    stack.callback(callback.close)
            for callback in reversed(self._callbacks):
                stack.callback(_get_hook_or_noop(callback, "on_end"), snapshot)

    @property
    def progress(self) -> Progress:
        """Progress of the run after its last round."""
        return self._progress

    def after_round(self, progress: Progress) -> None:
        """Call the callbacks that are due after this round."""
        self._progress = progress
        completed_rounds = progress.state.round_index
        is_last_round = is_finished(self._trainer.settings, progress)
        if self._trainer.settings.is_evaluated(progress.state):
            self._dispatch("on_evaluate", self._callbacks)
        due = [
            callback
            for callback in self._callbacks
            if is_last_round or completed_rounds % getattr(callback, "every", 1) == 0
        ]
        self._dispatch("on_round", due)

    def _dispatch(self, name: str, callbacks: Sequence[Any]) -> None:
        """Call the method `name` of each callback with a snapshot of the run."""
        snapshot = Snapshot(self._trainer, self._progress)
        for callback in callbacks:
            _get_hook_or_noop(callback, name)(snapshot)


def check_callbacks(callbacks: Any) -> list[Any]:
    """Validate one callback or an iterable of callbacks, and return them as a list.

    Raises:
        ValueError: A callback is a class, has none of the methods, or has `every` below 1.
    """
    is_single = any(hasattr(callbacks, name) for name in CALLBACK_METHODS)
    callback_list = [callbacks] if is_single else [*callbacks]
    for callback in callback_list:
        name = callback.__name__ if isinstance(callback, type) else type(callback).__name__
        if isinstance(callback, type):
            raise ValueError(f"callbacks: {name} is a class; make an object: {name}()")
        if not any(callable(getattr(callback, method, None)) for method in CALLBACK_METHODS):
            raise ValueError(
                f"callbacks: {name} has none of the methods {', '.join(CALLBACK_METHODS)}; for a"
                " function of each row use on_round="
            )
        every = getattr(callback, "every", 1)
        if not isinstance(every, int) or every < 1:
            raise ValueError(f"callbacks: {name}.every must be a whole number >= 1, got {every!r}")
        _warn_of_misspelled_hooks(type(callback))
    return callback_list


def _warn_of_misspelled_hooks(callback_class: type) -> None:
    """Warn of each `on_*` method whose name resembles a hook that the class does not define."""
    for name in dir(callback_class):
        if name in CALLBACK_METHODS or not name.startswith("on_"):
            continue
        for hook in get_close_matches(name, CALLBACK_METHODS, n=1, cutoff=0.7):
            if getattr(callback_class, hook, None) in (None, getattr(Callback, hook)):
                log.warning(
                    "callbacks: fedlocal does not call %s.%s; did you mean %s?",
                    callback_class.__name__,
                    name,
                    hook,
                )


def _get_hook_or_noop(callback: Any, name: str) -> Callable[[Snapshot], None]:
    """Return a callback's method with this name, or a no-op if the callback lacks it."""
    return getattr(callback, name, None) or getattr(Callback(), name)
