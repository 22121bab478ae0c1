"""Share the history of a W&B run between fedlocal's rounds and the user's `wandb.log` calls.

W&B has one step counter for each run. It drops a row whose step is behind the counter, and merges
a row without a step into the open one. Both writers therefore go through `WandbHistoryWriter`.
"""

from collections.abc import Collection, Mapping
from contextvars import ContextVar
from typing import Any

# Key of the last round that fedlocal has logged. The user's rows may have any `round`.
LOGGED_ROUND = "fedlocal_round"

# The jobs of a stacked sweep are open together, each in its own context.
_open_histories: list["WandbHistoryWriter"] = []
_current_history = ContextVar["WandbHistoryWriter | None"]("wandb_history", default=None)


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

    def attach(self, is_alone: bool) -> None:
        """Intercept the user's `wandb.log` calls; `is_alone` means all other runs have ended."""
        if is_alone:
            _open_histories.clear()
        _open_histories.append(self)
        _current_history.set(self)
        self._run.log = _log_to_current_run
        self._activate()

    def close(self, exit_code: int) -> None:
        """Finish the run."""
        _open_histories[:] = [one for one in _open_histories if one is not self]
        self._run.log = self._original_log
        self._run.finish(exit_code=exit_code)
        if _open_histories:
            _open_histories[0]._activate()

    def log_round(self, row: Mapping[str, Any]) -> None:
        """Log a round unless W&B has it. Its row stays open for a callback's `step=round`."""
        if len(_open_histories) > 1:
            self._activate()
        number = self._finished_round = row["round"]
        if number in self._sent_rounds:
            return
        self._logged_round = number
        step = None
        if self._has_steps:
            step = self._round_step = max(number, self._round_step + 1, self._run.step)
        self._original_log({**row, LOGGED_ROUND: number}, step=step)

    def log_user_row(self, data: Mapping[str, Any], step: int | None, commit: bool | None) -> None:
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

    def _activate(self) -> None:
        """Point `wandb.run`, `wandb.config`, `wandb.summary` and `wandb.log` to this run."""
        import wandb

        wandb.run = self._run
        wandb.config = self._run.config
        wandb.summary = self._run.summary
        wandb.log = _log_to_current_run


def has_open_wandb_runs() -> bool:
    """Return whether fedlocal has started a W&B run in this process and not yet finished it."""
    return bool(_open_histories)


def _log_to_current_run(
    data: Mapping[str, Any], step: int | None = None, commit: bool | None = None
) -> None:
    """Log the user's metrics to the W&B run of the training job from which the call comes.

    This function is installed in place of `wandb.log` and takes the same arguments, because several
    jobs of a sweep may have open W&B runs in one process. A call from a thread that the user
    started goes to the run that was opened last.
    """
    # A thread that the user's code started does not inherit the context variable.
    history = _current_history.get() or _open_histories[-1]
    history.log_user_row(data, step, commit)
