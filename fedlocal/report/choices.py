"""The choice of a hyperparameter's value, and its record in the folder of a tuned sweep."""

import json
from collections.abc import Sequence
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import TUNING
from fedlocal.utils.files.writing import write_atomically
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


class TunedCell(NamedTuple):
    """A cell of a sweep whose values have been chosen.

    Attributes:
        overrides: Its overrides, without the tuned keys and the seed.
        choice: Its candidates.
        tuning_runs: The folders of the runs that decided, by their numbers.
        final_runs: The folders of its runs with the chosen values and the stated seeds.
    """

    overrides: list[str]
    choice: Choice
    tuning_runs: list[int]
    final_runs: list[int]


class TuningRecord(NamedTuple):
    """The content of tuning.json.

    Attributes:
        keys: The tuned keys.
        cells: The cells whose final runs reports show.
    """

    keys: Sequence[str]
    cells: Sequence[TunedCell]

    def index_choices(self) -> dict[str, Choice]:
        """Return the choice of each final run, by the name of its folder."""
        return {str(number): cell.choice for cell in self.cells for number in cell.final_runs}


def save_tuning_record(sweep_folder: Path, record: TuningRecord) -> None:
    """Write the record of a tuned sweep."""
    text = json.dumps({"format": FORMAT} | _to_plain(record), indent=1)
    write_atomically(sweep_folder / TUNING, f"{text}\n")


def load_tuning_record(sweep_folder: Path) -> TuningRecord | None:
    """Return the record of a tuned sweep; None for any other folder."""
    if not (path := sweep_folder / TUNING).is_file():
        return None

    def parse_choice(trials: list[Any], criterion: Any) -> Choice:
        return Choice([Trial(**one) for one in trials], criterion and Criterion(**criterion))

    with wrap_parse_errors(path, "the record of a tuning", "remove it, and resume the sweep"):
        stored = read_stored("tuning", path)
        cells = [one | {"choice": parse_choice(**one["choice"])} for one in stored["cells"]]
        return TuningRecord(stored["keys"], [TunedCell(**one) for one in cells])


def _to_plain(value: Any) -> Any:
    if isinstance(value, tuple) and (fields := getattr(value, "_fields", None)):
        return dict(zip(fields, map(_to_plain, value), strict=True))
    return [*map(_to_plain, value)] if isinstance(value, list) else value
