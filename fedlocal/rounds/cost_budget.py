"""A budget of simulated seconds, bytes or local steps, which ends a run."""

from collections.abc import Mapping
from typing import Any, NamedTuple

# Cumulative columns that every round fills, with their fields in the state of a run.
COST_FIELDS = {
    "sim_seconds": "sim_seconds",
    "uplink_bytes": "uplink_bytes",
    "downlink_bytes": "downlink_bytes",
    "local_steps": "steps",
}
# Key of the summary.
COST_BUDGET = "cost_budget"
# Relative rounding error of summed seconds: ten rounds of 0.1 s add up to less than 1.
_SECONDS_TOLERANCE = 1e-9


class CostBudget(NamedTuple):
    """A limit on a run's total simulated seconds, transferred bytes or local steps.

    Attributes:
        column: The limited metric: sim_seconds, uplink_bytes, downlink_bytes or local_steps.
        limit: No further round begins once the metric has reached this value.
    """

    column: str
    limit: float

    def __str__(self) -> str:
        """Return the budget as in messages."""
        return f"{self.column}={self.limit:.12g}"

    def is_spent(self, cost: float) -> bool:
        """Return whether a value of the column has reached the limit."""
        slack = _SECONDS_TOLERANCE * self.limit if self.column == "sim_seconds" else 0
        return cost >= self.limit - slack


def is_budget_goal(goal: Mapping[str, Any] | None) -> bool:
    """Return whether the config section `goal` stops a run at a limit on time, bytes or steps.

    The section may be missing or not validated yet.
    """
    if not goal or goal.get("target") is None or not goal.get("stop"):
        return False
    return str(goal.get("metric")) in COST_FIELDS
