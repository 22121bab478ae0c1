"""Time to accuracy: the cost at which a group of runs first reaches a target.

It is the test accuracy, or that of the clients where some runs have personal parameters.
"""

from math import ceil, floor, isnan
from typing import Any

import pandas as pd

from fedlocal.report.comparable import accuracy_of
from fedlocal.report.overrides import resolved_value
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.report.series import AXES
from fedlocal.report.tables import means

Row = dict[str, Any]
COSTS = {axis.key: axis.position for axis in AXES} | {
    "bytes": lambda row: row["uplink_bytes"] + row["downlink_bytes"]
}


def automatic_target(groups: list[Group], share: float = 0.5) -> float | None:
    """Return the best accuracy that at least this share of the groups reach with all their seeds.

    It is rounded down to a whole percent, unless that is 0; None without an accuracy.
    """
    accuracy = accuracy_of(groups)
    found = (_best(group, accuracy) for group in groups)
    reached = sorted((best for best in found if best is not None), reverse=True)
    if not reached:
        return None
    best = reached[ceil(len(reached) * share) - 1]
    return floor(best * 100) / 100 or best


def goal_of(groups: list[Group]) -> float | None:
    """Return the accuracy at which the runs' own goal is reached; None unless all have the same."""
    runs = [run for group in groups for run in group.runs]
    goals = {
        tuple(resolved_value(run, f"goal.{key}") for key in ("metric", "target")) for run in runs
    }
    metric, target = goals.pop()
    return float(target) if target and not goals and metric == accuracy_of(groups) else None


def check_target(target: float) -> float:
    """Return the target if it is an accuracy.

    Raises:
        ValueError: It is not in (0, 1].
    """
    if not 0 < target <= 1:
        raise ValueError(f"--target must be a share in (0, 1], got {target:g}; 0.9 is 90 %")
    return target


def tabulate_target(groups: list[Group], target: float) -> pd.DataFrame:
    """Return a row per group: n, the number of seeds that reach the target, and their mean costs.

    Costs are those up to the end of the first evaluated round with the target; None unless all
    seeds reach it. The number of seeds that do is None where the accuracy was not measured.
    """
    accuracy = accuracy_of(groups)
    return pd.DataFrame([_row(group, accuracy, target) for group in groups], dtype=object)


def _row(group: Group, accuracy: str, target: float) -> Row:
    rows = [row for run in group.runs if (row := first_row(run, accuracy, target)) is not None]
    # A mean over the seeds that get there would flatter a method that often does not.
    counted = rows if len(rows) == group.size else []
    costs = means({key: [cost(row) for row in counted] for key, cost in COSTS.items()})
    # The number of rounds may be a setting, too.
    settings = {f"given {key}" if key in COSTS else key: v for key, v in group.settings.items()}
    measured = any(row.get(accuracy) is not None for run in group.runs for row in run.history)
    reached = len(rows) if measured else None
    return {**settings, "target": target, "n": group.size, "reached": reached} | costs


def first_row(run: FinishedRun, accuracy: str, target: float) -> Row | None:
    """Return the first row of a run with the accuracy; None if it diverged later."""
    if run.diverged:
        return None
    evaluated = (row for row in run.history if row.get(accuracy) is not None)
    return next((row for row in evaluated if row[accuracy] >= target), None)


def _best(group: Group, accuracy: str) -> float | None:
    """Return the accuracy that every seed reaches in some round; None if one diverged."""
    if any(run.diverged for run in group.runs):
        return None
    values = [[row.get(accuracy) for row in run.history] for run in group.runs]
    each = [[one for one in some if one is not None and not isnan(one)] for some in values]
    return min(max(some) for some in each) if all(each) else None
