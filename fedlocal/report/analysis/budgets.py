"""Check whether runs with a budget of time, bytes or steps ended near that budget."""

from fedlocal.report.runs import FinishedRun, Group
from fedlocal.rounds.cost_budget import COST_BUDGET, CostBudget

# Largest relative distance from its budget at which a run's final metrics are ranked.
TOLERANCE = 0.1


def read_cost_budget(run: FinishedRun) -> CostBudget | None:
    """Return the limit on time, bytes or steps at which a run was to stop; None if it had none."""
    stored = run.summary.get(COST_BUDGET)
    # A method may log a number under this name.
    return CostBudget(**stored) if isinstance(stored, dict) else None


def has_ended_far_from_budget(run: FinishedRun) -> bool:
    """Return whether a run's final cost is more than 10 % above or below its cost budget.

    The budget limits time, bytes or steps. The result is False without a budget, and for a diverged
    run.
    """
    spent_fraction = _compute_spent_budget_fraction(run)
    return spent_fraction is not None and round(abs(spent_fraction - 1), 9) > TOLERANCE


def list_budget_notes(runs: list[FinishedRun]) -> list[str]:
    """Return report notes on how much of their time, byte or step budgets the runs spent.

    There is one note for each distinct budget. It also names the runs that ended too far from the
    budget to be ranked.
    """
    notes = list[str]()
    for budget in filter(None, dict.fromkeys(map(read_cost_budget, runs))):
        budget_runs = [run for run in runs if read_cost_budget(run) == budget]
        fractions = [
            fraction
            for fraction in map(_compute_spent_budget_fraction, budget_runs)
            if fraction is not None
        ]
        if not fractions:
            continue
        percent_range = dict.fromkeys(
            f"{100 * fraction:.0f}" for fraction in (min(fractions), max(fractions))
        )
        note = f"The runs with a budget of {budget} spent {' to '.join(percent_range)} % of it."
        if missed := [run.label for run in budget_runs if has_ended_far_from_budget(run)]:
            note += (
                f" Final metrics more than {100 * TOLERANCE:g} % from the budget are not ranked"
                f" (runs: {', '.join(missed)})."
            )
        notes.append(note)
    return notes


def has_cost_budget(group: Group, column: str | None = None) -> bool:
    """Return whether the runs of a group had a budget of time, bytes or steps.

    If `column` is given, such as "sim_seconds", the budget must limit that metrics column.
    """
    budget = read_cost_budget(group.runs[0])
    return budget is not None and column in (None, budget.column)


def _compute_spent_budget_fraction(run: FinishedRun) -> float | None:
    """Return the fraction of its time, byte or step budget that a run spent.

    The result is None if the run had no budget, diverged, or has no value for that cost.
    """
    budget = read_cost_budget(run)
    if budget is None or run.diverged:
        return None
    # A report under another clock has removed the seconds.
    cost = run.history[-1][budget.column]
    return None if cost is None else cost / budget.limit
