"""Derive display names for custom strategies from their classes and functions."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from fedlocal.report.overrides import NAME, get_run_setting_text
from fedlocal.report.runs import FinishedRun

STRATEGY = "strategy"
TARGET = "strategy._target_"
CUSTOM_OPTION = "own"


class CustomStrategies(NamedTuple):
    """The custom strategies in a report; each has an import path such as `mine.Mine`.

    Attributes:
        names: The display name of each path.
        targets: The values of `strategy._target_` that the runs have, for each value of `strategy`.
    """

    names: Mapping[str, str]
    targets: Mapping[str, set[str]]

    def find_path(self, choice: str) -> str:
        """Resolve `strategy=own` to its import path if that is unique; else return `choice`."""
        targets = self.targets.get(choice, set())
        return min(targets) if choice == CUSTOM_OPTION and len(targets) == 1 else choice

    def merge_implied_keys(self, row: Mapping[str, str]) -> dict[str, str]:
        """Return settings in which `strategy` alone identifies a custom strategy.

        `strategy._target_` and `name` become "" where `strategy` implies them.
        """
        if not self.names or STRATEGY not in row:
            return {**row}
        choice = row[STRATEGY]
        is_unique = len(self.targets.get(choice, ())) <= 1
        path = choice if is_unique or choice != CUSTOM_OPTION else row.get(TARGET, choice)
        implied = [TARGET] * (is_unique or choice == CUSTOM_OPTION)
        implied += [NAME] * (row.get(NAME) == self.names.get(self.find_path(path)))
        return {**row, STRATEGY: path} | {key: "" for key in implied if key in row}


def find_custom_strategies(
    runs: Sequence[FinishedRun], builtin_display_names: Mapping[str, str]
) -> CustomStrategies:
    """Find the user-written strategies among the runs, and choose a display name for each.

    The name is the last part of the import path, or the whole path if another strategy would have
    the same name. The runs' `name` setting takes precedence if it identifies the strategy's runs
    exactly and the report also has unnamed runs.

    Args:
        runs: The runs of a report.
        builtin_display_names: Display names of the built-in strategies, by config option.
    """
    targets: dict[str, set[str]] = {}
    run_names: dict[str, set[str]] = {}
    for run in runs:
        choice = get_run_setting_text(run, STRATEGY)
        target = get_run_setting_text(run, TARGET)
        targets.setdefault(choice, set()).add(target)
        path = target or choice if choice == CUSTOM_OPTION else choice
        run_names.setdefault(path, set()).add(get_run_setting_text(run, NAME))
    short = {path: _shorten_import_path(path) for path in run_names}
    name_counts = Counter(
        name
        for path, last in short.items()
        for name in {last.lower(), builtin_display_names.get(path, last).lower()}
    )
    names = {
        path: _find_unique_run_name(path, run_names)
        or (last if name_counts[last.lower()] == 1 else path)
        for path, last in short.items()
        if last != path
    }
    return CustomStrategies(names, targets)


def _shorten_import_path(path: str) -> str:
    """Return the last part of a dotted path; other texts, such as `fedavg_lr0.1`, stay whole."""
    parts = path.split(".")
    return parts[-1] if all(map(str.isidentifier, parts)) else path


def _find_unique_run_name(strategy_path: str, run_names: Mapping[str, set[str]]) -> str:
    """Return the run name that identifies the strategy at `strategy_path`, or "".

    All runs of the strategy and no other runs must have that name, and some other run must be
    unnamed. `run_names` maps the path of each strategy to the names of its runs.
    """
    others = {
        name for other, names in run_names.items() if other != strategy_path for name in names
    }
    is_unique = len(run_names[strategy_path]) == 1 and not run_names[strategy_path] & others
    return min(run_names[strategy_path]) if is_unique and "" in others else ""
