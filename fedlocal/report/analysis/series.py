"""A metric's mean and standard deviation over the seeds of a group, along an axis.

A plain run draws its own curves, so this module uses NumPy and does not import pandas.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from math import nan
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.report.analysis.budgets import has_cost_budget
from fedlocal.report.overrides import is_unfinished
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.utils.arrays import FloatArray

Row = dict[str, Any]


class Axis(NamedTuple):
    """An x axis against which a metric is drawn.

    Attributes:
        key: Identifier of the axis in output files, such as "rounds".
        label: Name in figures, with the unit.
        position: Maps a round's row of metrics to its x coordinate, or to None if the row lacks
            that value.
    """

    key: str
    label: str
    position: Callable[[Row], float | None]


def _sum_region_megabytes(row: Row) -> float | None:
    """Return the megabytes sent so far between regional servers and the global server.

    `row` holds the metrics of one round, and both directions are counted. The result is None if the
    run has no regional servers.
    """
    up, down = (row.get(key) for key in REGION_COSTS)
    return None if up is None or down is None else (up + down) / 1e6


AXES = (
    Axis("rounds", "rounds", lambda row: row["round"]),
    Axis("local_steps", "local steps", lambda row: row["local_steps"]),
    Axis(
        "bytes",
        "megabytes (up + down)",
        lambda row: (row["uplink_bytes"] + row["downlink_bytes"]) / 1e6,
    ),
    Axis("seconds", "simulated seconds", lambda row: row["sim_seconds"]),
)
# Additional x axes that a figure can use.
OTHER_AXES = (
    Axis("epsilon", "epsilon", lambda row: row.get("epsilon")),
    Axis("tokens", "tokens", lambda row: row.get("tokens")),
    Axis("uplink", "megabytes sent by clients", lambda row: row["uplink_bytes"] / 1e6),
    Axis("region_bytes", "megabytes of the regions (up + down)", _sum_region_megabytes),
)
METRICS = {
    "test_accuracy": "test accuracy",
    "test_r2": "test R2",
    "train_loss": "train loss",
    "test_loss": "test loss",
    # The only loss where the data are elsewhere and there is no test set.
    "local_loss": "clients' loss during local training",
}
# Costs of a run so far, by column.
COSTS = {
    "round": "rounds",
    "local_steps": "local steps",
    "uplink_bytes": "bytes up",
    "downlink_bytes": "bytes down",
    "sim_seconds": "simulated seconds",
}
# Costs that only runs with regions have.
REGION_COSTS = {
    "region_uplink_bytes": "regions' bytes up",
    "region_downlink_bytes": "regions' bytes down",
}
NON_METRIC_COLUMNS = (*COSTS, *REGION_COSTS, "wall_seconds", "tokens")


# Evaluation metrics that tables show. Client metrics appear as mean, deviation and deciles.
EVALUATION_PATTERN = re.compile(
    "(best_)?(test|validation)_.*|attack_success|epsilon|client_.*_(mean|std|p10|p90|worst10|best10)"
)


def is_evaluation_metric(key: str) -> bool:
    """Return whether a column name is an evaluation metric that result tables show."""
    return EVALUATION_PATTERN.fullmatch(key) is not None


def is_score(key: str) -> bool:
    """Return whether a column scores a round's model, unlike a cost that the run accumulates."""
    return key.startswith(("train_", "test_", "validation_", "client_", "personal_"))


def read_selected_scores(summary: Mapping[str, Any], history: Sequence[Row]) -> Row:
    """Return the scores of a run's best round; {} if it selects none, or has diverged."""
    selected = None if summary.get("divergence") else summary.get("best_round")
    row = history[selected - 1] if selected and selected <= len(history) else {}
    return {key: value for key, value in row.items() if is_score(key) and value is not None}


# Caption on how `Series` treats runs that end early.
EARLY_END_NOTE = "a run that ended early keeps its last value"


class Series(NamedTuple):
    """A curve to plot: a metric's mean and standard deviation over runs with different seeds.

    A learning curve has a point for each round in which all runs have a value. A run that has ended
    early keeps its last value, so the curve ends at the mean that the result tables show.

    Attributes:
        x: The x coordinates, averaged over the runs, which may need different bytes or seconds for
            a round. After some runs have ended, x advances by the mean increment of the others,
            unless the runs have a cost budget.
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
        """Return whether to draw the deviations, which for a diverged curve cover the plot."""
        return bool(self.deviation) and not self.has_diverged


def compute_learning_curve(group: Group, metric: str, axis: Axis) -> Series:
    """Compute a metric's learning curve: its mean and standard deviation over a group's runs.

    `axis` gives the x coordinates. The curve is empty if no round has a value from all runs.
    """
    points = [_read_curve_points(run, metric, axis) for run in group.runs]
    if not all(points):
        return Series([], [], [])
    last_rounds = [run.history[-1]["round"] for run in group.runs]
    all_rounds = {r for curve in points for r in curve}
    seeds = [*zip(points, last_rounds, strict=True)]
    rounds = [r for r in sorted(all_rounds) if all(r in curve or r > end for curve, end in seeds)]
    last_points = [[*curve.values()][-1] for curve in points]
    values = np.array(
        [
            [curve.get(r, last_point) for r in rounds]
            for curve, last_point in zip(points, last_points, strict=True)
        ]
    ).reshape(len(points), -1, 2)
    is_active = np.array([[r <= end for r in rounds] for end in last_rounds])
    if has_cost_budget(group):
        # The increments of the remaining seeds would extend the curve beyond the budget.
        is_active[:] = True
    # A seed that diverged has nan or inf from there on, and so has the mean.
    with np.errstate(invalid="ignore"):
        mean = values[:, :, 1].mean(axis=0)
        deviation = values[:, :, 1].std(axis=0, ddof=1).tolist() if group.size > 1 else []
    x = _average_x_coordinates(values[:, :, 0], is_active)
    return Series(x, mean.tolist(), deviation, any(run.diverged for run in group.runs))


def scale_series(curve: Series, factor: float) -> Series:
    """Return a curve whose means and deviations are multiplied by a factor."""
    means = [factor * value for value in curve.mean]
    deviations = [factor * value for value in curve.deviation]
    return curve._replace(mean=means, deviation=deviations)


def _average_x_coordinates(x: FloatArray, is_active: NDArray[np.bool_]) -> list[float]:
    """Return a curve's x coordinate in each round, averaged over several runs.

    Once some runs have ended, the coordinate advances by the mean increment of the remaining runs.

    Args:
        x: The x coordinates of each run, such as cumulative bytes, [runs, rounds].
        is_active: Whether the run has not ended before the round, [runs, rounds].
    """
    positions = x.mean(axis=0).tolist()
    for index in np.flatnonzero(~is_active.all(axis=0)):
        active = x[is_active[:, index]]
        increments = active[:, index] - active[:, index - 1] if index else active[:, index]
        positions[index] = (positions[index - 1] if index else 0.0) + float(increments.mean())
    return positions


def has_runs_of_unequal_length(groups: Sequence[Group]) -> bool:
    """Return whether, in any group, the runs that did not diverge differ in number of rounds."""
    lengths = ({len(run.history) for run in group.runs if not run.diverged} for group in groups)
    return any(len(group_lengths) > 1 for group_lengths in lengths)


def get_last_value(run: FinishedRun, metric: str) -> float:
    """Return a run's last logged value of a metric, else that of its summary, else nan.

    The scores of a run that selects a round end with that round. The `best_*` metrics exist only in
    the summary.
    """
    end = run.summary.get("best_round") if is_score(metric) and not run.diverged else None
    rows = [run.summary, *run.history[:end]][::-1]
    return next((row[metric] for row in rows if row.get(metric) is not None), nan)


def summarize_last_values(group: Group, metric: str) -> tuple[float, float]:
    """Return (mean, sample standard deviation) of a metric's final value over a group's runs.

    The standard deviation is 0 for a single run.
    """
    last_values = [get_last_value(run, metric) for run in group.runs]
    with np.errstate(invalid="ignore"):
        return compute_rounded_mean(last_values), float(
            np.std(last_values, ddof=1)
        ) if group.size > 1 else 0.0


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


def describe_error_bands(groups: Sequence[Group]) -> str:
    """Return a figure caption that explains the mean lines and the standard deviation bands.

    It starts with "unfinished" if all groups are unfinished. Otherwise it is "" if each group has
    only one run.
    """
    repeats = describe_seeds_and_folds(groups)
    early_end_note = f"; {EARLY_END_NOTE}" * has_runs_of_unequal_length(groups)
    bands = (
        repeats and f"lines: means over {repeats}; bands: ± one standard deviation{early_end_note}"
    )
    # If there are also finished runs, the labels mark the unfinished runs.
    if groups and all(is_unfinished(group.runs[0]) for group in groups):
        return "; ".join(filter(None, ["unfinished", bands]))
    return bands


def compute_rounded_mean(values: Sequence[float] | FloatArray) -> float:
    """Return the mean rounded to 15 significant digits, to hide the effect of summation order.

    Equal means are then equal in tables, too.

    >>> compute_rounded_mean([0.1, 0.2, 0.3])
    0.2
    """
    return float(f"{np.mean(values):.15g}")


def collect_metric_display_names(groups: list[Group]) -> dict[str, str]:
    """Return {column: display name} for each metric that any run logged, standard ones first."""
    rows = [row for group in groups for run in group.runs for row in run.history]
    logged = dict.fromkeys(key for row in rows for key, value in row.items() if value is not None)
    standard = [key for key in METRICS if key in logged]
    others = [key for key in logged if key not in METRICS and key not in NON_METRIC_COLUMNS]
    return {key: METRICS.get(key, key.replace("_", " ")) for key in (*standard, *others)}


def collect_result_display_names(groups: list[Group]) -> dict[str, str]:
    """Return {key: display name} for all final values: metrics, costs and best evaluations."""
    summary_items = (item for group in groups for run in group.runs for item in run.summary.items())
    best = [
        k
        for k, value in summary_items
        if (is_evaluation_metric(k) or k == "tokens") and value is not None
    ]
    return (
        {key: key.replace("_", " ") for key in best}
        | collect_metric_display_names(groups)
        | collect_cost_display_names(groups)
    )


def collect_cost_display_names(groups: list[Group]) -> dict[str, str]:
    """Return {column: display name} for the cost columns: rounds, steps, bytes and seconds.

    The bytes of regional servers are included if any run has them.
    """
    summary_keys = {key for group in groups for run in group.runs for key in run.summary}
    return COSTS | {key: name for key, name in REGION_COSTS.items() if key in summary_keys}


def _read_curve_points(run: FinishedRun, metric: str, axis: Axis) -> dict[int, tuple[float, float]]:
    """Return {round: (x coordinate, metric value)} for the rounds in which a run has both."""
    points = {row["round"]: (axis.position(row), row.get(metric)) for row in run.history}
    return {
        r: (float(x), float(y)) for r, (x, y) in points.items() if x is not None and y is not None
    }
