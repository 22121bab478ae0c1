"""The goals of runs: targets with their costs, and budgets of time, bytes or steps."""

from collections.abc import Sequence
from math import ceil, floor, isnan
from typing import NamedTuple

from fedlocal.report.analysis.clocks import compute_download_seconds
from fedlocal.report.analysis.comparable import choose_accuracy_metric
from fedlocal.report.analysis.series import AXES, Row
from fedlocal.report.runs import FinishedRun, list_logged_values, read_cost_budget
from fedlocal.report.selection.groups import Group, list_runs
from fedlocal.rounds.evaluations.columns import DIRECTIONS_KEY, infer_higher_is_better
from fedlocal.rounds.goal import COST_FIELDS

# The costs of a target by their names in `--columns`, with their names in target.csv.
TARGET_COSTS = {"rounds": "rounds", "steps": "local_steps", "bytes": "bytes", "seconds": "seconds"}
# Largest relative distance from its budget at which a run's final metrics are ranked.
BUDGET_TOLERANCE = 0.1


class Target(NamedTuple):
    """A value that runs should reach.

    Attributes:
        metric: The column of the metric.
        value: The value.
        sign: 1 if larger values are better, and -1 if smaller ones are.
    """

    metric: str
    value: float
    sign: int = 1

    def find_row(self, run: FinishedRun) -> Row | None:
        """Return a run's first row at the target; None if it missed it, or diverged at any time."""
        rows = (row for row in run.history if row.get(self.metric) is not None)
        reached = (row for row in rows if self.sign * row[self.metric] >= self.sign * self.value)
        return None if run.diverged else next(reached, None)

    def count_hits(self, group: Group) -> int | None:
        """Count the runs that reach the target; None if none has measured its metric."""
        if not any(list_logged_values(run, self.metric) for run in group.runs):
            return None
        return sum(self.find_row(run) is not None for run in group.runs)

    def list_costs(self, runs: Sequence[FinishedRun], cost: str) -> list[float | None]:
        """Return one of the `TARGET_COSTS` for each run; None where it missed the target."""
        return [read_cost(run, self.find_row(run), cost) for run in runs]


def read_cost(run: FinishedRun, row: Row | None, cost: str) -> float | None:
    """Return one of the `TARGET_COSTS` up to a row, if any. Seconds include the run's download."""
    if row is None:
        return None
    if cost == "bytes":
        return row["uplink_bytes"] + row["downlink_bytes"]
    if cost == "seconds" and row["sim_seconds"] is not None:
        return row["sim_seconds"] + (compute_download_seconds(run) or 0)
    return AXES[TARGET_COSTS[cost]].position(row)


def choose_target_accuracy(groups: Sequence[Group], group_fraction: float = 0.5) -> Target | None:
    """Return the highest accuracy that a fraction of the groups reach in all their runs.

    It is rounded down to a whole percent unless that gives 0. Groups that diverged or have no
    accuracy do not count; the result is None if no group is left.
    """
    metric = choose_accuracy_metric(groups)
    reached = list[float]()
    for group in groups:
        logged = (list_logged_values(run, metric) for run in group.runs)
        values = [[value for value in some if not isnan(value)] for some in logged]
        if all(values) and not group.diverged:
            reached.append(min(map(max, values)))
    if not reached:
        return None
    best = sorted(reached, reverse=True)[ceil(len(reached) * group_fraction) - 1]
    return Target(metric, floor(best * 100) / 100 or best)


def find_common_target(groups: Sequence[Group]) -> Target | None:
    """Return the `goal.target` of all runs.

    The result is None if they have no common one, if it is a budget of privacy or of a cost, or if
    its metric or direction is unknown.
    """
    runs = list_runs(groups)
    keys = ("goal.metric", "goal.target", "goal.mode")
    goals = {tuple(map(run.get_setting, keys)) for run in runs}
    metric, value, mode = min(goals)
    if not value or len({goal[:2] for goal in goals}) > 1:
        return None
    if metric == choose_accuracy_metric(groups):
        return Target(metric, float(value))
    declared = runs[0].summary.get(DIRECTIONS_KEY, {}).get(metric, infer_higher_is_better(metric))
    is_larger = {"max": True, "min": False}.get(mode, declared)
    is_logged = all(metric in row for run in runs for row in run.history[:1])
    if len(goals) > 1 or metric in ("epsilon", *COST_FIELDS) or not is_logged or is_larger is None:
        return None
    return Target(metric, float(value), 1 if is_larger else -1)


def has_missed_goal(run: FinishedRun) -> bool:
    """Return whether a run ended far from its budget, or without the target that was to stop it."""
    target = find_common_target([Group(run.label, {}, (run,))])
    if target is None or run.get_setting("goal.stop") != "true":
        return has_ended_far_from_budget(run)
    return target.find_row(run) is None


def has_stopped_at_target(run: FinishedRun) -> bool:
    """Return whether a run ended because it had reached the target of a metric."""
    has_reached_goal = run.summary.get("rounds_to_target") is not None
    is_budget = run.get_setting("goal.metric") in COST_FIELDS
    return has_reached_goal and not is_budget and run.get_setting("goal.stop") == "true"


def has_ended_far_from_budget(run: FinishedRun) -> bool:
    """Return whether a run that did not diverge spent over 10 % more or less than its budget."""
    spent = _compute_spent_fraction(run)
    return spent is not None and round(abs(spent - 1), 9) > BUDGET_TOLERANCE


def list_budget_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a note for each budget: how much of it the runs spent, and which are not ranked."""
    notes = list[str]()
    for budget in filter(None, dict.fromkeys(map(read_cost_budget, runs))):
        some = [run for run in runs if read_cost_budget(run) == budget]
        if not (spent := [one for one in map(_compute_spent_fraction, some) if one is not None]):
            continue
        percents = dict.fromkeys(f"{100 * fraction:.0f}" for fraction in (min(spent), max(spent)))
        note = f"The runs with a budget of {budget} spent {' to '.join(percents)} % of it."
        if missed := [run.label for run in some if has_ended_far_from_budget(run)]:
            note += f" Final metrics more than {100 * BUDGET_TOLERANCE:g} % from the budget"
            note += f" are not ranked (runs: {', '.join(missed)})."
        notes.append(note)
    return notes


def _compute_spent_fraction(run: FinishedRun) -> float | None:
    if (budget := read_cost_budget(run)) is None or run.diverged:
        return None
    # A report under another clock has removed the seconds.
    cost = run.history[-1][budget.column]
    return None if cost is None else cost / budget.limit
