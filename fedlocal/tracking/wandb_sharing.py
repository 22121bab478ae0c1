"""Send the user's W&B calls to the run of their own job, and keep that run open until the job ends.

W&B has one global run, but the jobs of a stacked sweep are open together, each in its own context.
"""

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

_open_runs: list["SharedRun"] = []
_current_run = ContextVar["SharedRun | None"]("wandb_run", default=None)


class SharedRun:
    """A job's W&B run, as the user's code sees it.

    Args:
        run: The W&B run.
        handlers: The functions that get the user's calls in place of these methods of the run.
    """

    def __init__(self, run: Any, handlers: Mapping[str, Callable[..., Any]]) -> None:
        self.run = run
        self._handlers = handlers
        self._replaced_methods: dict[str, Any] = {}

    def attach(self) -> None:
        """Intercept the user's calls from the current context."""
        import wandb

        _open_runs.append(self)
        _current_run.set(self)
        routed = {name: partial(_call_current_run, name) for name in GLOBAL_METHODS}
        for name, method in (routed | dict.fromkeys(_FINISH_METHODS, _ignore_finish)).items():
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

        if self in _open_runs and (len(_open_runs) > 1 or wandb.run is None):
            self.activate()

    def activate(self) -> None:
        """Make this run W&B's global run."""
        import wandb

        wandb.run = self.run
        wandb.config = self.run.config
        wandb.summary = self.run.summary
        for name in GLOBAL_METHODS:
            setattr(wandb, name, partial(_call_current_run, name))


class _JobInit:
    """A `wandb.init` that returns the caller's run where W&B returns that of the latest job."""

    def __init__(self, original: Callable[..., Any]) -> None:
        update_wrapper(self, original)
        self.original = original

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        run = self.original(*arguments, **options)
        if not any(run is one.run for one in _open_runs):
            return run
        current = _get_current_run()
        current.activate()
        return current.run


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


def _ignore_finish(*arguments: Any, **options: Any) -> None:
    """Leave the run open; the tracker finishes it at the end of the job."""
