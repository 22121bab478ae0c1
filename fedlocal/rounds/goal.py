"""Target value of a metric, early stopping, or a budget of time, bytes or steps."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import isfinite
from typing import Any, Literal, NamedTuple, get_args

from fedlocal.rounds.evaluations.columns import infer_higher_is_better
from fedlocal.utils.checks import check_number
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

Mode = Literal["auto", "max", "min"]
VALIDATION_ACCURACY = "validation_accuracy"
# Keys of the summary.
TARGET_COST_KEYS = ("rounds_to_target", "bytes_to_target", "sim_seconds_to_target")

Rows = Sequence[Mapping[str, Any]]

# Cumulative columns that every round fills, with their fields in the state of a run.
COST_FIELDS = {
    "sim_seconds": "sim_seconds",
    "uplink_bytes": "uplink_bytes",
    "downlink_bytes": "downlink_bytes",
    "local_steps": "steps",
}
# Key of the summary.
COST_BUDGET = "cost_budget"
# Prefixes of the columns that score a single model.
_SINGLE_MODEL_PREFIXES = ("train_", "validation_", "test_")
# Relative rounding error of summed seconds: ten rounds of 0.1 s add up to less than 1.
_SECONDS_TOLERANCE = 1e-9


@dataclass(frozen=True)
class Goal:
    """Target value of a metric, early stopping, or a budget of time, bytes or steps.

    Attributes:
        metric: The metric column to monitor. With `patience`, None uses validation_accuracy, or
            validation_loss without classes. Otherwise it uses client_accuracy_mean in a run that
            evaluates personalized models, or else test_accuracy.
            With sim_seconds, uplink_bytes, downlink_bytes or local_steps, the target is a budget:
            the run ends with the round that reaches it.
        target: Value to reach. The summary reports the rounds, bytes and simulated seconds needed
            to reach it. None sets no target.
        stop: Whether to end the run when the target is reached.
        patience: Number of consecutive evaluations without improvement after which the run ends;
            None disables early stopping.
        min_change: Smallest change that counts as an improvement.
        mode: "max" if larger values are better, "min" if smaller values are better; "auto" infers
            the direction from the metric.
    """

    metric: str | None = None
    target: float | None = None
    stop: bool = True
    patience: int | None = None
    min_change: float = 0.0
    mode: Mode = "auto"

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown mode or an impossible target or patience."""
        check_min_max_mode("goal.mode", self.mode)
        if "accuracy" in self.column and not 0 <= (self.target or 0) <= 1:
            raise ValueError(
                f"goal.target of an accuracy must be in [0, 1], got {self.target}; for example 0.9"
            )
        if self.patience is not None and self.patience < 1:
            raise ValueError(
                f"goal.patience must be >= 1 evaluation, got {self.patience}; null (None) disables"
                " early stopping"
            )
        check_number("goal.min_change", self.min_change, least=0)
        if self.column in COST_FIELDS and self.is_set:
            if self.patience is not None or self.mode == "min":
                raise ValueError(
                    f"goal.metric={self.column} only grows, so its goal is a budget; give"
                    " goal.target without goal.patience and goal.mode=min"
                )
            check_number(f"goal.target of {self.column}", self.target, above=0)

    @property
    def column(self) -> str:
        """The monitored column: `metric`, or test_accuracy if `metric` is None."""
        return self.metric or "test_accuracy"

    @property
    def is_set(self) -> bool:
        """True if a target or a patience is set."""
        return self.target is not None or self.patience is not None

    @property
    def ends_run(self) -> bool:
        """True if the goal may end the run before the last round."""
        return self.patience is not None or (self.target is not None and self.stop)

    def met(self, rows: Rows) -> bool:
        """Return whether the target or early stopping ends a run with this history of metrics."""
        if not rows or rows[-1][self.column] is None:
            return False
        return (self.stop and self.reached(rows[-1])) or self._is_patience_exhausted(rows)

    def reached(self, row: Mapping[str, Any]) -> bool:
        """Return whether this row is at the target or better."""
        value = row[self.column]
        if self.target is None or value is None or not isfinite(value):
            return False
        if self.column in COST_FIELDS:
            return CostBudget(self.column, self.target).is_spent(value)
        return self._apply_direction(value) >= self._apply_direction(self.target)

    def summary(self, rows: Rows) -> dict[str, float | None]:
        """Return the cost of reaching the target: None values if missed, {} without a target."""
        if self.target is None:
            return {}
        for row in rows:
            if self.reached(row):
                total_bytes = row["uplink_bytes"] + row["downlink_bytes"]
                costs = row["round"], total_bytes, row["sim_seconds"]
                return dict(zip(TARGET_COST_KEYS, costs, strict=True))
        return dict.fromkeys(TARGET_COST_KEYS)

    def _is_patience_exhausted(self, rows: Rows) -> bool:
        """Return whether the last `patience` evaluations brought no improvement."""
        if self.patience is None:
            return False
        best = float("-inf")
        evaluations_since_best = 0
        for row in rows:
            if (value := row[self.column]) is None:
                continue
            if isfinite(value) and self._apply_direction(value) > best + self.min_change:
                best = self._apply_direction(value)
                evaluations_since_best = 0
            else:
                evaluations_since_best += 1
        return evaluations_since_best >= self.patience

    def _apply_direction(self, value: float) -> float:
        """Return the value with the sign for which larger is better."""
        return value if is_larger_better(self.column, self.mode) else -value


class KeepBest(NamedTuple):
    """The criterion by which a run keeps the model of its best round.

    Attributes:
        column: The metric column by which rounds are compared.
        mode: "max" if larger values are better, "min" if smaller ones are, or "auto" to infer this.
    """

    column: str
    mode: Mode


def is_larger_better(metric: str, mode: str = "auto") -> bool:
    """Return whether larger values are better; mode "auto" infers it from the metric's name."""
    return bool(infer_higher_is_better(metric)) if mode == "auto" else mode == "max"


def resolve_min_max_mode(
    setting_name: str, column: str, mode: Mode, higher_is_better: bool | None
) -> Mode:
    """Return "max" or "min": whether a monitored metric column is maximized or minimized.

    The mode "auto" follows `higher_is_better`, which is None if the direction is unknown.
    `setting_name`, such as "goal.metric", and `column` are named in the error message.

    Raises:
        ValueError: The mode is "auto", and the column's direction `higher_is_better` is unknown.
    """
    if mode == "auto" and higher_is_better is None:
        group = setting_name.partition(".")[0]
        raise ValueError(
            f"{setting_name}={column}: the name does not say whether larger values are better; give"
            f" {group}.mode=max or {group}.mode=min"
        )
    if mode != "auto":
        return mode
    return "max" if higher_is_better else "min"


def check_min_max_mode(setting_name: str, mode: str) -> None:
    """Raise ValueError unless `mode`, the value of `setting_name`, is auto, max or min."""
    if mode not in get_args(Mode):
        raise ValueError(f"{setting_name} must be auto, max or min, got {mode!r}")


def describe_missing_set(metric_name: str, *, has_validation: bool, has_test: bool) -> str:
    """Return how to add the test or validation set that a metric needs; "" if none is missing."""
    if metric_name.startswith("validation_") and not has_validation:
        return (
            ". The run has no validation set; set dataset.validation_fraction, or pass validation="
            " to simulate"
        )
    if metric_name.startswith("test_") and not has_test:
        return ". The run has no test set; give the dataset one, or pass test= to simulate"
    return ""


def choose_selection_column(
    selector: str, test_column: str, *, has_validation: bool, has_classes: bool
) -> str:
    """Return the validation metric by which a run selects, if the user states no metric.

    `selector` names what selects, such as "goal.patience", for the error message. `test_column` is
    the default metric of a plain target.

    Raises:
        ValueError: Only test examples could decide.
    """
    column = VALIDATION_ACCURACY if has_classes else "validation_loss"
    if test_column != Goal().column:
        raise ValueError(
            f"{selector} selects on validation data, but personalized models are scored only on"
            f" the clients' test examples. State goal.metric={test_column} to select on those,"
            " which makes that score too good, or give a fixed number of rounds"
        )
    if not has_validation:
        raise ValueError(
            f"{selector} selects on validation data, and the run has none; set"
            " dataset.validation_fraction=0.1, or pass validation= to simulate. A deployment has"
            f" none, and states goal.metric={column.replace('validation', 'test')} for the server's"
            f" dataset.test, or {column.replace('validation', 'client')}_mean for the sites'"
            " held-out rows with evaluate.clients=true; that score is then too good"
        )
    return column


def restrict_to_client_scores(goal: Goal, target_column: str) -> Goal:
    """Return the goal of a run that has no global model, and reports its clients' scores instead.

    No client need use the single model that other columns score, so they do not end the run.
    `target_column` is the default metric of a plain target.
    """
    column = goal.metric or (target_column if goal.patience is None else VALIDATION_ACCURACY)
    if not (goal.ends_run and column.startswith(_SINGLE_MODEL_PREFIXES)):
        return goal
    log.warning(
        "this method has no global model, so the scores %s_* do not stop it; it takes its planned"
        " length, unless goal.metric is one of the clients' scores, such as client_accuracy_mean",
        column.partition("_")[0],
    )
    return replace(goal, stop=False, patience=None)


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

    def read_cost(self, row: Mapping[str, Any]) -> float | None:
        """Return the cost up to a row. A report may limit "bytes", the sum of both directions."""
        is_sum = self.column == "bytes"
        return row["uplink_bytes"] + row["downlink_bytes"] if is_sum else row[self.column]

    def is_spent(self, cost: float) -> bool:
        """Return whether a value of the column has reached the limit."""
        slack = _SECONDS_TOLERANCE * self.limit if self.column == "sim_seconds" else 0
        return cost >= self.limit - slack


def find_budget(goal: Goal) -> CostBudget | None:
    """Return the goal's limit on time, bytes or steps; None if the goal is not a budget."""
    if goal.column not in COST_FIELDS or goal.target is None or not goal.stop:
        return None
    return CostBudget(goal.column, float(goal.target))


def has_spent_budget(goal: Goal, state: Any) -> bool:
    """Return whether a run's state has reached the goal's limit on time, bytes or local steps.

    The result is False if the goal sets no such limit.
    """
    budget = find_budget(goal)
    return budget is not None and budget.is_spent(getattr(state, COST_FIELDS[budget.column]))


def summarize_budget(goal: Goal) -> dict[str, Any]:
    """Return the run summary's entry for the goal's limit on time, bytes or steps; {} if none."""
    budget = find_budget(goal)
    return {} if budget is None else {COST_BUDGET: budget._asdict()}


def is_budget_goal(goal: Mapping[str, Any] | None) -> bool:
    """Return whether the config section `goal` stops a run at a limit on time, bytes or steps.

    The section may be missing or not validated yet.
    """
    if not goal or goal.get("target") is None or not goal.get("stop"):
        return False
    return str(goal.get("metric")) in COST_FIELDS
