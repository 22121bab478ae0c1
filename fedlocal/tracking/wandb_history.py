"""Share the history of a W&B run between fedlocal's rounds and the user's `wandb.log` calls.

W&B has one step counter for each run. It drops a row whose step is behind the counter, and merges
a row without a step into the open one. Both writers therefore go through `WandbHistoryWriter`.
"""

from collections.abc import Collection, Mapping
from typing import Any

from fedlocal.tracking.wandb_axes import WandbAxes
from fedlocal.tracking.wandb_sharing import SharedRun

# Key of the last round that fedlocal has logged. The user's rows may have any `round`.
LOGGED_ROUND = "fedlocal_round"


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
