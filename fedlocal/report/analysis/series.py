"""The metrics of runs: their names, their final values, and their curves over the seeds."""

import re
from collections.abc import Callable, Mapping, Sequence
from math import nan
from typing import Any, NamedTuple

import numpy as np

from fedlocal.report.runs import FinishedRun, list_logged_values, read_cost_budget
from fedlocal.report.selection.groups import Group, list_runs

type Row = dict[str, Any]


class Axis(NamedTuple):
    """An x axis: its name with the unit, and the position of a round, which may lack one."""

    label: str
    position: Callable[[Row], float | None]


def _sum_megabytes(row: Row, *columns: str) -> float | None:
    values = [row[key] for key in columns if row.get(key) is not None]
    return sum(values) / 1e6 if len(values) == len(columns) else None


# The axes of curves.png and report.html.
AXES = {
    "rounds": Axis("rounds", lambda row: row["round"]),
    "local_steps": Axis("local steps", lambda row: row["local_steps"]),
    "bytes": Axis("megabytes (up + down)", lambda row: _sum_megabytes(row, *BYTE_COSTS)),
    "seconds": Axis("simulated seconds", lambda row: row["sim_seconds"]),
}
ALL_AXES = AXES | {
    "epsilon": Axis("epsilon", lambda row: row.get("epsilon")),
    "tokens": Axis("tokens", lambda row: row.get("tokens")),
    "uplink": Axis("megabytes sent by clients", lambda row: _sum_megabytes(row, "uplink_bytes")),
    "region_bytes": Axis(
        "megabytes of the regions (up + down)", lambda row: _sum_megabytes(row, *REGION_COSTS)
    ),
}
METRICS = {
    "test_accuracy": "test accuracy",
    "test_r2": "test R2",
    "train_loss": "train loss",
    "test_loss": "test loss",
    # The only loss where the data are elsewhere and there is no test set.
    "local_loss": "clients' loss during local training",
}
# Costs of a run so far, by column.
BYTE_COSTS = {"uplink_bytes": "bytes up", "downlink_bytes": "bytes down"}
COSTS = {
    "round": "rounds",
    "local_steps": "local steps",
    **BYTE_COSTS,
    "sim_seconds": "simulated seconds",
}
# Costs that only runs with regions have.
REGION_COSTS = {
    "region_uplink_bytes": "regions' bytes up",
    "region_downlink_bytes": "regions' bytes down",
}
NON_METRIC_COLUMNS = (*COSTS, *REGION_COSTS, "wall_seconds", "tokens")
# Client metrics appear as mean, deviation and deciles.
_EVALUATION_METRIC = re.compile(
    "(best_)?(test|validation)_.*|attack_success|epsilon|client_.*_(mean|std|p10|p90|worst10|best10)"
)


class Series(NamedTuple):
    """A metric's mean and standard deviation over runs, along an axis.

    Attributes:
        x: The x coordinates.
        mean: Means over the seeds.
        deviation: Sample standard deviations; empty for a single seed.
        has_diverged: Whether the curve ends because a run diverged.
    """

    x: list[float]
    mean: list[float]
    deviation: list[float]
    has_diverged: bool = False

    @property
    def has_band(self) -> bool:
        """True if the deviations are drawn; those of a diverged curve would cover the plot."""
        return bool(self.deviation) and not self.has_diverged

    def compute_band_edges(self) -> tuple[list[float], list[float]]:
        """Return (mean - deviation, mean + deviation); the mean twice if there is no band."""
        spread = self.deviation if self.has_band else [0.0] * len(self.mean)
        pairs = [*zip(self.mean, spread, strict=True)]
        return [mean - width for mean, width in pairs], [mean + width for mean, width in pairs]

    def scale(self, factor: float) -> Series:
        """Return the curve with its means and deviations multiplied by a factor."""
        deviation = [factor * value for value in self.deviation]
        return self._replace(mean=[factor * value for value in self.mean], deviation=deviation)


def is_evaluation_metric(key: str) -> bool:
    """Return whether a column is an evaluation metric that result tables show."""
    return _EVALUATION_METRIC.fullmatch(key) is not None


def is_score(key: str) -> bool:
    """Return whether a column scores a round's model, unlike a cost that the run accumulates."""
    return key.startswith(("train_", "test_", "validation_", "client_", "personal_"))


def list_logged_metrics(groups: Sequence[Group]) -> list[str]:
    """Return the metrics that any run logged, the standard ones first."""
    rows = (row for run in list_runs(groups) for row in run.history)
    logged = dict.fromkeys(key for row in rows for key, value in row.items() if value is not None)
    others = [key for key in logged if key not in METRICS and key not in NON_METRIC_COLUMNS]
    return [key for key in METRICS if key in logged] + others


def list_costs(groups: Sequence[Group]) -> list[str]:
    """Return the cost columns, with those of the regions if any run has them."""
    runs = list_runs(groups)
    return [*COSTS, *(key for key in REGION_COSTS if any(key in run.summary for run in runs))]


def list_final_values(groups: Sequence[Group]) -> list[str]:
    """Return the names of all final values: metrics, costs and best evaluations."""
    items = (item for run in list_runs(groups) for item in run.summary.items())
    stored = dict.fromkeys(key for key, value in items if value is not None)
    evaluated = [key for key in stored if is_evaluation_metric(key) or key == "tokens"]
    return [*dict.fromkeys([*evaluated, *list_logged_metrics(groups), *list_costs(groups)])]


def read_selected_scores(summary: Mapping[str, Any], history: Sequence[Row]) -> Row:
    """Return the scores of a run's best round; {} if it selects none, or has diverged."""
    selected = None if summary.get("divergence") else summary.get("best_round")
    row = history[selected - 1] if selected and selected <= len(history) else {}
    return {key: value for key, value in row.items() if is_score(key) and value is not None}


def get_last_value(run: FinishedRun, metric: str) -> float:
    """Return a run's last logged value of a metric, else that of its summary, else nan.

    The scores of a run that selects a round end with that round. The `best_*` metrics exist only in
    the summary.
    """
    end = run.summary.get("best_round") if is_score(metric) and not run.diverged else None
    rows = [run.summary, *run.history[:end]][::-1]
    return next((row[metric] for row in rows if row.get(metric) is not None), nan)


def get_final_metric(run: FinishedRun, key: str) -> float | None:
    """Return a metric of a run's summary; None where it is undefined, nan after a divergence."""
    if (value := run.summary.get(key)) is None and list_logged_values(run, key):
        return nan
    return value


def compute_learning_curve(group: Group, metric: str, axis: Axis) -> Series:
    """Compute a metric's curve, with a point for each round in which all runs have a value.

    A run that has ended early keeps its last value, so the curve ends at the mean that the tables
    show. The x coordinates are means too, since the runs may need different bytes or seconds. After
    some runs have ended, x advances by the mean increment of the others.
    """
    points = [_read_curve_points(run, metric, axis) for run in group.runs]
    if not all(points):
        return Series([], [], [])
    ends = [run.history[-1]["round"] for run in group.runs]
    seeds = [*zip(points, ends, strict=True)]
    rounds = [r for r in sorted(set().union(*points)) if all(r in x or r > end for x, end in seeds)]
    filled = [[curve.get(r) or curve[next(reversed(curve))] for r in rounds] for curve in points]
    x, y = np.array(filled).reshape(len(points), -1, 2).transpose(2, 0, 1)
    positions = x.mean(axis=0).tolist()
    is_active = np.array(ends)[:, None] >= rounds
    # The increments of the remaining seeds would extend the curve beyond a budget.
    for at in () if read_cost_budget(group.runs[0]) else np.flatnonzero(~is_active.all(axis=0)):
        increments = np.diff(x[is_active[:, at], : at + 1][:, -2:], prepend=0)[:, -1]
        positions[at] = (positions[at - 1] if at else 0.0) + float(increments.mean())
    # A seed that diverged has nan or inf from there on, and so has the mean.
    with np.errstate(invalid="ignore"):
        deviation = y.std(axis=0, ddof=1).tolist() if group.size > 1 else []
        return Series(positions, y.mean(axis=0).tolist(), deviation, group.diverged)


def _read_curve_points(run: FinishedRun, metric: str, axis: Axis) -> dict[int, tuple[float, float]]:
    """Return (x, y) for each round in which a run has both."""
    points = ((row["round"], axis.position(row), row.get(metric)) for row in run.history)
    return {r: (float(x), float(y)) for r, x, y in points if x is not None and y is not None}


def describe_seeds_and_folds(groups: Sequence[Group]) -> str:
    """Describe the seeds and folds that are averaged, such as "3 seeds"; "" for single runs."""
    counts = {
        name: sorted({len({run.repeat[index] for run in group.runs}) for group in groups})
        for index, name in enumerate(("seeds", "folds"))
    }
    return " and ".join(
        f"{sizes[0]} to " * (len(sizes) > 1) + f"{sizes[-1]} {name}"
        for name, sizes in counts.items()
        if sizes[-1] > 1
    )
