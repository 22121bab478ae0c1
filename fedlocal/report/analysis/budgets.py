"""Check whether runs with a budget of time, bytes or steps ended near that budget."""

from fedlocal.report.runs import FinishedRun, Group
from fedlocal.rounds.cost_budget import COST_BUDGET, CostBudget

# Largest relative distance from its budget at which a run's final metrics are ranked.
TOLERANCE = 0.1


def read_budget(run: FinishedRun) -> CostBudget | None:
    """Return the budget of a finished run, if it had one."""
    stored = run.summary.get(COST_BUDGET)
    # A method may log a number under this name.
    return CostBudget(**stored) if isinstance(stored, dict) else None


def has_missed_budget(run: FinishedRun) -> bool:
    """Return whether a run ended far before or after its budget."""
    spent_fraction = _compute_spent_fraction(run)
    return spent_fraction is not None and round(abs(spent_fraction - 1), 9) > TOLERANCE


def list_budget_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a note for each cost budget, with the percentage of it that its runs spent."""
    notes = list[str]()
    for budget in filter(None, dict.fromkeys(map(read_budget, runs))):
        budget_runs = [run for run in runs if read_budget(run) == budget]
        fractions = [
            fraction
            for fraction in map(_compute_spent_fraction, budget_runs)
            if fraction is not None
        ]
        if not fractions:
            continue
        percent_range = dict.fromkeys(
            f"{100 * fraction:.0f}" for fraction in (min(fractions), max(fractions))
        )
        note = f"The runs with a budget of {budget} spent {' to '.join(percent_range)} % of it."
        if missed := [run.label for run in budget_runs if has_missed_budget(run)]:
            note += (
                f" Final metrics more than {100 * TOLERANCE:g} % from the budget are not ranked"
                f" (runs: {', '.join(missed)})."
            )
        notes.append(note)
    return notes


def has_budget(group: Group, column: str | None = None) -> bool:
    """Return whether a group has a cost budget; with `column`, a budget on that cost."""
    budget = read_budget(group.runs[0])
    return budget is not None and column in (None, budget.column)


def _compute_spent_fraction(run: FinishedRun) -> float | None:
    """Return the final cost divided by the budget; None if either is missing or on divergence."""
    budget = read_budget(run)
    if budget is None or run.diverged:
        return None
    # A report under another clock has removed the seconds.
    cost = run.history[-1][budget.column]
    return None if cost is None else cost / budget.limit
