"""Share a job's W&B run between fedlocal's rounds and the user's own W&B calls.

W&B has one global run, but the jobs of a stacked sweep are open together, each in its own context.

Each run has one step counter. W&B drops a row whose step is behind the counter, and merges
a row without a step into the open one. Both writers therefore go through `WandbHistoryWriter`.
"""

import os
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from contextvars import ContextVar
from fnmatch import fnmatchcase
from functools import partial, update_wrapper
from typing import Any

# The methods of the global run that W&B offers as functions, such as `wandb.log`.
GLOBAL_METHODS = (
    "alert", "define_metric", "link_model", "log", "log_artifact", "log_model", "mark_preempting",
    "save", "unwatch", "use_artifact", "use_model", "watch",
)  # fmt: skip
# The end of `with run:` calls the second one.
_FINISH_METHODS = ("finish", "_finish")
# The arguments of `wandb.init` that say which run is meant.
_RUN_ARGUMENTS = ("entity", "project", "id", "name", "group", "job_type")

_open_runs: list[SharedRun] = []
_current_run = ContextVar["SharedRun | None"]("wandb_run", default=None)

# Key of the last round that fedlocal has logged. The user's rows may have any `round`.
LOGGED_ROUND = "fedlocal_round"


class SharedRun:
    """A job's W&B run, as the user's code sees it.

    Args:
        run: The W&B run.
        handlers: The functions that get the user's calls in place of these methods of the run.

    Attributes:
        own_run: The run that the user's code has opened in place of this one, while it is open.
        was_finished: Whether the user's code has called `finish` on this run.
        is_finished: Whether it has done so since the last round was logged.
    """

    def __init__(self, run: Any, handlers: Mapping[str, Callable[..., Any]]) -> None:
        self.run = run
        self.own_run: Any = None
        self.was_finished = self.is_finished = False
        self._handlers = handlers
        self._replaced_methods: dict[str, Any] = {}

    def attach(self) -> None:
        """Intercept the user's calls from the current context."""
        import wandb

        _open_runs.append(self)
        _current_run.set(self)
        routed: dict[str, Any] = {name: partial(_call_current_run, name) for name in GLOBAL_METHODS}
        routed |= zip(_FINISH_METHODS, (_record_finish, _ignore_finish), strict=True)
        for name, method in routed.items():
            self._replaced_methods[name] = getattr(self.run, name)
            setattr(self.run, name, method)
        if not isinstance(wandb.init, _JobInit):
            wandb.init = _JobInit(wandb.init)
        self.activate()

    def detach(self) -> None:
        """Restore the run's methods, so that it can be finished."""
        import wandb

        _open_runs[:] = [one for one in _open_runs if one is not self]
        while self._replaced_methods:
            setattr(self.run, *self._replaced_methods.popitem())
        if not _open_runs and isinstance(wandb.init, _JobInit):
            wandb.init = wandb.init.original

    def close(self, exit_code: int) -> None:
        """Finish the run."""
        self.detach()
        self.run.finish(exit_code=exit_code)
        if _open_runs:
            _open_runs[0].activate()

    def get_method(self, name: str) -> Callable[..., Any]:
        """Return the handler of one of the run's methods, or else the method itself."""
        return (
            self._handlers.get(name) or self._replaced_methods.get(name) or getattr(self.run, name)
        )

    def reactivate(self) -> None:
        """Become the global run again, unless the only job's code has a run of its own open."""
        import wandb

        self.is_finished = False
        if self in _open_runs and (len(_open_runs) > 1 or wandb.run is None):
            self.activate()

    def activate(self) -> None:
        """Make this run W&B's global run, or the one that has taken its place."""
        import wandb

        wandb.run = run = self.own_run or self.run
        wandb.config = run.config
        wandb.summary = run.summary
        for name in GLOBAL_METHODS:
            method = getattr(run, name) if self.own_run else partial(_call_current_run, name)
            setattr(wandb, name, method)

    def give_way_to(self, run: Any) -> None:
        """Make a run of the user's the job's global run, until it is finished."""

        def finish_run(finish: Callable[..., None], *arguments: Any, **options: Any) -> None:
            finish(*arguments, **options)
            if self.own_run is run:
                self.own_run = None
            activate_current_run()

        for name in _FINISH_METHODS:
            setattr(run, name, partial(finish_run, getattr(run, name)))
        self.own_run = run
        self.activate()

    def needs_new_run(self, options: Mapping[str, Any]) -> bool:
        """Return whether `wandb.init(**options)` must open a run, as it would after a real finish.

        A callback may also open and finish the job's run in every round, without naming it.
        """
        # Under an agent, every run of the process has the same id.
        if self.own_run or "WANDB_RUN_ID" in os.environ:
            return False
        return self.is_finished or (self.was_finished and any(map(options.get, _RUN_ARGUMENTS)))


class _JobInit:
    """A `wandb.init` that returns the caller's run where W&B returns that of the latest job."""

    def __init__(self, original: Callable[..., Any]) -> None:
        update_wrapper(self, original)
        self.original = original

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        import wandb

        if not _open_runs:
            return self.original(*arguments, **options)
        current = _get_current_run()
        is_new = options.get("reinit") != "create_new" and current.needs_new_run(options)
        if is_new:
            options["reinit"] = "create_new"
        # With reinit="finish_previous", W&B itself calls `finish`.
        finish_state = current.was_finished, current.is_finished
        run = self.original(*arguments, **options)
        current.was_finished, current.is_finished = finish_state
        if any(run is one.run or run is one.own_run for one in _open_runs):
            current.activate()
            return wandb.run
        if is_new or run is wandb.run:
            current.give_way_to(run)
        return run


def activate_current_run() -> None:
    """Make the calling job's run W&B's global run, if it has an open one."""
    if (current := _current_run.get()) in _open_runs:
        current.activate()


def has_open_wandb_runs() -> bool:
    """Return whether fedlocal has started a W&B run in this process and not yet finished it."""
    return bool(_open_runs)


def detach_open_wandb_runs() -> None:
    """Let W&B finish the runs that failed trackers have left open."""
    while _open_runs:
        _open_runs[-1].detach()


def _get_current_run() -> SharedRun:
    """Return the calling job's run; in a thread that the user started, the run opened last."""
    return _current_run.get() or _open_runs[-1]


def _call_current_run(method: str, /, *arguments: Any, **options: Any) -> Any:
    """Call a method of the calling job's run, or its handler."""
    return _get_current_run().get_method(method)(*arguments, **options)


def _record_finish(*arguments: Any, **options: Any) -> None:
    """Leave the run open, and note that the calling job's code has finished with it."""
    current = _get_current_run()
    current.was_finished = current.is_finished = True


def _ignore_finish(*arguments: Any, **options: Any) -> None:
    """Leave the run open; the tracker finishes it at the end of the job."""


class WandbHistoryWriter:
    """Writer that merges fedlocal's metrics and the user's `wandb.log` calls into one W&B run.

    W&B's step equals the round until the user's code advances the step.

    Args:
        run: The W&B run.
        sent: Round numbers that were logged before a resume, and are not logged again.
        has_steps: Whether `run.step` is usable; False in W&B's "disabled" and "shared" modes.
    """

    def __init__(self, run: Any, sent: Collection[int], has_steps: bool) -> None:
        self._run = run
        self._original_log = run.log
        self._sent_rounds = sent
        self._has_steps = has_steps
        self._finished_round = 0
        self._logged_round = max(sent, default=0)
        self._round_step = -1
        self._axes = WandbAxes(run.define_metric)
        handlers = {"log": self.log_user_row, "define_metric": self._axes.define_user_metric}
        self.shared_run = SharedRun(run, handlers)

    def log_round(self, row: Mapping[str, Any]) -> None:
        """Log a round unless W&B has it. Its row stays open for a callback's `step=round`."""
        self.shared_run.reactivate()
        self._axes.add_columns(row)
        number = self._finished_round = row["round"]
        if number in self._sent_rounds:
            return
        self._logged_round = number
        step = None
        if self._has_steps:
            step = self._round_step = max(number, self._round_step + 1, self._run.step)
        values = {key: value for key, value in row.items() if value is not None}
        self._original_log({**values, LOGGED_ROUND: number}, step=step)

    def log_user_row(
        self, data: Mapping[str, Any], step: int | None = None, commit: bool | None = None
    ) -> None:
        """Log the arguments of a `wandb.log` call."""
        if self._has_steps:
            counter = self._run.step
            is_repeated = self._finished_round + 1 in self._sent_rounds
            if step is not None and step < counter and not is_repeated:
                step = None
            if step is None and counter == self._round_step:
                # The user's keys, such as `round`, must not replace those of the open round.
                self._original_log({}, commit=True)
        self._original_log({**data, LOGGED_ROUND: self._logged_round}, step=step, commit=commit)


class WandbAxes:
    """Defines a column by its name once a rule of the user would give it a foreign x-axis.

    W&B prefers a name to a pattern. The other columns are not defined by name, so that the user's
    patterns can still choose their summaries, or another of fedlocal's columns as their axis.

    Args:
        define_metric: The W&B run's own `define_metric`.
    """

    def __init__(self, define_metric: Callable[..., Any]) -> None:
        self._define_metric = define_metric
        self._user_axes: dict[str, str | None] = {}
        self._columns = set[str]()
        self._defined_columns = set[str]()

    def add_columns(self, columns: Iterable[str]) -> None:
        """Register fedlocal's columns before they are logged."""
        self._columns.update(columns)
        self._restore_axes()

    def define_user_metric(
        self, name: str, step_metric: Any = None, *arguments: Any, **options: Any
    ) -> Any:
        """Apply a `wandb.define_metric` call, and return its result."""
        metric = self._define_metric(name, step_metric, *arguments, **options)
        if step_metric or options.get("overwrite") or options.get("hidden"):
            self._user_axes[name] = getattr(step_metric, "name", step_metric)
            self._defined_columns.discard(name)
            self._restore_axes()
        return metric

    def _restore_axes(self) -> None:
        """Give the axis `round` to each column that matches a rule with a foreign axis."""
        foreign = [rule for rule, axis in self._user_axes.items() if axis not in self._columns]
        for rule in foreign:
            for column in sorted(self._columns - self._defined_columns):
                if fnmatchcase(column, rule) and self._user_axes.get(column) not in self._columns:
                    self._define_metric(column, step_metric="round")
                    self._defined_columns.add(column)


def finish_open_tracker_runs() -> None:
    """Finish the global runs of W&B and MLflow, without importing either library."""
    if (wandb := sys.modules.get("wandb")) and wandb.run is not None:
        detach_open_wandb_runs()
        wandb.finish()
    if mlflow := sys.modules.get("mlflow"):
        while mlflow.active_run() is not None:
            mlflow.end_run()
