"""The choice of a hyperparameter's value, with the results of its candidates."""

from math import inf
from typing import NamedTuple

from fedlocal.utils.text import is_number


class Criterion(NamedTuple):
    """The metric, direction and target by which candidates are compared.

    Attributes:
        metric: The metric.
        sign: 1 if larger values are better, and -1 if smaller ones are.
        target: The value at which the runs stop, so that their time decides; None for no target.
    """

    metric: str
    sign: int
    target: float | None = None


class Trial(NamedTuple):
    """The results of one candidate. The means leave out its diverged runs.

    Attributes:
        values: The values of the tuned keys.
        score: The mean final metric, or with a target the mean best one; None without a run.
        seconds: The mean simulated time to the target; None if a run has missed it.
        diverged: The number of diverged runs.
        is_near_budget: Whether all runs ended near their budget of time, bytes or steps, if any.
    """

    values: dict[str, str]
    score: float | None = None
    seconds: float | None = None
    diverged: int = 0
    is_near_budget: bool = True


class Choice(NamedTuple):
    """The candidates of one cell.

    Attributes:
        trials: Their results, in the order of the grid.
        criterion: What decides; None if there is a single candidate.
    """

    trials: list[Trial]
    criterion: Criterion | None = None

    @property
    def best(self) -> Trial:
        """The chosen candidate; of equal ones, the first."""
        return max(self.trials, key=lambda one: (-one.diverged, self._rank_results(one)))

    @property
    def is_decided_by_divergence(self) -> bool:
        """Return whether another candidate would have won by its runs that did not diverge."""
        return max(map(self._rank_results, self.trials)) > self._rank_results(self.best)

    @property
    def edge_keys(self) -> list[str]:
        """The keys whose chosen number is the largest one tried, or the smallest and not 0."""
        edges = list[str]()
        for key, value in self.best.values.items():
            tried = {one.values[key] for one in self.trials if key in one.values}
            if len(tried) > 1 and all(map(is_number, tried)):
                is_lowest = value == min(tried, key=float) and float(value) != 0
                edges += [key] * (is_lowest or value == max(tried, key=float))
        return edges

    def _rank_results(self, trial: Trial) -> tuple[bool, bool, float, float]:
        if self.criterion is None or trial.score is None:
            return False, False, -inf, -inf
        seconds = inf if trial.seconds is None else trial.seconds
        return True, trial.is_near_budget, -seconds, self.criterion.sign * trial.score
