"""Compare the learning rates that two runs logged at equal local steps."""

import numpy as np

from fedlocal.report.analysis.protocols import describe_learning_rate
from fedlocal.report.runs import FinishedRun
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.escaping import is_number

# Share of the summed learning rates by which two runs may differ, since drops fall on whole rounds.
_TOLERANCE = 0.05


class LoggedRates:
    """The running sum of a run's learning rates, in units of its base learning rate."""

    def __init__(self, run: FinishedRun) -> None:
        description = describe_learning_rate(run)
        base = description["learning rate"]
        rows = [row for row in run.history if row.get("lr") is not None]
        rates = np.array([row["lr"] for row in rows], float)
        self.schedule = description["schedule"]
        self.is_constant = bool(np.allclose(rates, rates[:1], atol=0))
        self.steps = np.array([0, *(row["local_steps"] for row in rows)], float)
        unit = float(base) if is_number(base) else 1.0
        self._sums = np.cumsum([0, *(rates * np.diff(self.steps))]) / (unit or 1.0)

    def sum_until(self, steps: FloatArray) -> FloatArray:
        """Return the sums after these numbers of local steps."""
        return np.interp(steps, self.steps, self._sums)


def have_different_rates(first: LoggedRates, second: LoggedRates) -> bool:
    """Return whether two runs differ in their learning rates, over the steps that both took."""
    if first.is_constant and second.is_constant:
        return False
    end = min(first.steps[-1], second.steps[-1])
    # A run logs one mean for each round, so the longer rounds limit the comparison.
    steps = min((run.steps[run.steps <= end] for run in (first, second)), key=len)
    sums = np.array([first.sum_until(steps), second.sum_until(steps)])
    return bool(np.ptp(sums, axis=0).max() > _TOLERANCE * sums.max())
