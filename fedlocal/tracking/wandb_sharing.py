"""Send the user's W&B calls to the run of their own job, and keep that run open until the job ends.

W&B has one global run, but the jobs of a stacked sweep are open together, each in its own context.
"""

import os
from collections.abc import Callable, Mapping
from contextvars import ContextVar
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
