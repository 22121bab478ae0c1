"""The metrics of runs: their names, final values and curves, and which of them are comparable.

The `test_*` and `validation_*` of a personalized run are mean scores of the clients' models, or the
scores of one model that stands for them. Neither is comparable with the scores of a global model.
The mean of the clients' accuracies, each on that client's test examples, is comparable.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import isclose, isfinite, nan
from typing import Any, NamedTuple

import numpy as np

from fedlocal.report.runs import (
    AVERAGED,
    FinishedRun,
    add_to_summary,
    is_unfinished,
    list_logged_values,
    read_cost_budget,
)
from fedlocal.report.selection.groups import Group, list_runs
from fedlocal.report.settings import STRATEGY_TARGET
from fedlocal.rounds.evaluations.columns import FILE_UNITS_SUFFIX, split_score_column
from fedlocal.utils.files.run_layout import PERSONAL
from fedlocal.utils.files.selection import read_selected_round

type Row = dict[str, Any]

CLIENT_ACCURACY = "client_accuracy_mean"
# Summary key that holds a run's validation metrics when the report hides them.
HIDDEN_METRICS = "left out"
# What the test and validation metrics do in a run without a global model, by its `own_models`.
SCORE_MEANINGS = {
    "parts": "are means of the scores of the clients' models, each on the whole set",
    "instead": (
        "score a single model, as does train_loss: the average of the clients' weights, unless the"
        " method selects a model (ifca: the one that most clients chose)"
    ),
}
_RUN_KINDS = {"parts": "personal parameters", "instead": "a model per client or cluster"}
_GLOBAL_METRIC = re.compile("(best_)?(test|validation)_.*")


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


def _is_score(key: str) -> bool:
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
    selected = read_selected_round(summary)
    row = history[selected - 1] if selected and selected <= len(history) else {}
    return {key: value for key, value in row.items() if _is_score(key) and value is not None}


def get_last_value(run: FinishedRun, metric: str) -> float:
    """Return a run's last logged value of a metric, else that of its summary, else nan.

    The scores of a run that selects a round end with that round. The `best_*` metrics exist only in
    the summary, as do the means of `--last`.
    """
    if metric in run.summary.get(AVERAGED, ()):
        return nan if (mean := run.summary.get(metric)) is None else mean
    end = read_selected_round(run.summary) if _is_score(metric) and not run.diverged else None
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


def choose_accuracy_metric(groups: Sequence[Group]) -> str:
    """Return the accuracy by which groups are compared, normally "test_accuracy".

    It is that of the clients if some runs are personalized, and at least as many runs have logged
    it as are not personalized; but never for runs that all test on a held-out client.
    """
    runs = list_runs(groups)
    global_count = sum(not _has_personal_parameters(run) for run in runs)
    if global_count == len(runs) or are_tested_on_held_out_clients(runs):
        return "test_accuracy"
    per_client_count = sum(bool(list_logged_values(run, CLIENT_ACCURACY)) for run in runs)
    return CLIENT_ACCURACY if per_client_count >= max(1, global_count) else "test_accuracy"


def are_tested_on_held_out_clients(runs: Sequence[FinishedRun]) -> bool:
    """Return whether every run was tested on the data of a client left out of training."""
    return all(isinstance(run.summary.get("held_out"), str) for run in runs)


def drop_incomparable_metrics(runs: list[FinishedRun]) -> tuple[list[FinishedRun], list[str]]:
    """Set the global metrics of personalized runs to None, unless all runs are personalized.

    Returns:
        All runs, and notes that explain their metrics.
    """
    runs = [_fill_in_personalization(run, runs) if is_unfinished(run) else run for run in runs]
    kinds = [*map(_classify_test_scores, runs)]
    if len(runs) == 1 or not any(kinds):
        return runs, []
    metric = CLIENT_ACCURACY
    if any(list_logged_values(run, key) for run in runs for key in ("test_r2", "client_r2_mean")):
        errors = (key for run in runs for key in run.summary if is_main_error(key))
        metric = next((key for key in errors if key.startswith("client_")), "client_loss_mean")
    advice = f"compare {metric}"
    lacking = [run.label for run in runs if not list_logged_values(run, metric)]
    if are_tested_on_held_out_clients(runs):
        advice = "by_client.md has each model's result on the held-out client"
        lacking = []
    left_out = "" if all(kinds) else " are left out: they"
    notes = [
        f"test_* and validation_* of runs with {_RUN_KINDS[kind]}{left_out} {meaning};"
        f" the first such run is {runs[kinds.index(kind)].label}; {advice}"
        for kind, meaning in SCORE_MEANINGS.items()
        if kind in kinds
    ]
    if lacking:
        some = f"{len(lacking)} of {len(runs)} runs lack {metric}, the first is run {lacking[0]}"
        problem = f"no run has {metric}" if len(lacking) == len(runs) else some
        notes.append(f"{problem}; evaluate.clients=true measures it")
    pairs = zip(runs, kinds, strict=True)
    return [_hide_global_metrics(run) if kind and left_out else run for run, kind in pairs], notes


def is_hidden_metric(run: FinishedRun, metric: str) -> bool:
    """Return whether `drop_incomparable_metrics` has hidden this metric of the run."""
    return HIDDEN_METRICS in run.summary and _is_incomparable(metric, run.summary)


def mask_incomparable_metrics(row: dict[str, Any], summary: dict[str, Any]) -> dict[str, Any]:
    """Return a row of a run without a global model, with None for the incomparable metrics."""
    return {key: None if _is_incomparable(key, summary) else value for key, value in row.items()}


def is_main_error(column: str) -> bool:
    """Return whether a column is the test error, or the clients' mean one, in the file's units."""
    prefix, score, statistic = split_score_column(column)
    is_main = (prefix, statistic) in (("test_", ""), ("client_", "_mean"))
    return is_main and score.endswith(FILE_UNITS_SUFFIX)


def find_standardized_columns(rows: Iterable[Mapping[str, Any]]) -> frozenset[str]:
    """Return the columns that have a counterpart in the file's units in every row that has them."""
    is_paired = dict[str, bool]()
    for row in rows:
        for column, value in row.items():
            parts = split_score_column(column)
            if not parts.score or parts.statistic == "_n":
                continue
            is_converted = parts.in_file_units in row
            if value and (counterpart := row.get(parts.in_file_units)) and isfinite(value):
                # The `evaluate` of a user's Method may have converted the error itself.
                is_converted = not isclose(value, counterpart, rel_tol=1e-3)
            is_paired[column] = is_paired.get(column, True) and is_converted
    return frozenset(column for column in is_paired if is_paired[column])


def _is_incomparable(metric: str, summary: dict[str, Any]) -> bool:
    if metric in ("train_loss", "train_objective"):
        # With personal parameters, each client's model is scored on its own training examples.
        return summary.get("own_models") == "instead"
    return bool(_GLOBAL_METRIC.fullmatch(metric))


def _classify_test_scores(run: FinishedRun) -> str:
    """Return the run's key of `SCORE_MEANINGS`, or "" if its scores are those of a global model."""
    if (kind := run.summary.get("own_models", "")) in SCORE_MEANINGS:
        return kind
    # A companion by itself leaves the global model complete.
    return "parts" if _has_personal_parameters(run) and "companion" not in run.summary else ""


def _fill_in_personalization(run: FinishedRun, runs: list[FinishedRun]) -> FinishedRun:
    """Give an unfinished run the personalization of a finished run with the same method, if any."""
    keys = STRATEGY_TARGET, "companion._target_", "model.personal", "model.buffers"
    for other in runs:
        is_same_method = all(other.get_setting(key) == run.get_setting(key) for key in keys)
        if is_same_method and not is_unfinished(other):
            entries = other.summary.keys() & {"own_models", "companion"}
            return add_to_summary(run, {key: other.summary[key] for key in entries})
    return run


def _has_personal_parameters(run: FinishedRun) -> bool:
    """Return whether the clients of a run keep their own parameters or buffers."""
    if run.get_setting("model.personal") not in ("", "[]", "false"):
        return True
    if run.get_setting("model.buffers") == "personal":
        return True
    kind = run.summary.get("own_models")
    if kind == "beside" and "companion" not in run.summary:
        # The clients keep full models, as in gossip, and their mean is the run's result.
        return False
    # A result that was saved from Python has no such settings.
    return bool(kind) if is_unfinished(run) else kind == "parts" or (run.folder / PERSONAL).exists()


def _hide_global_metrics(run: FinishedRun) -> FinishedRun:
    history = [mask_incomparable_metrics(row, run.summary) for row in run.history]
    # Tuning may still use the validation metrics to choose among the runs of one method.
    hidden = {key: value for key, value in run.summary.items() if key.startswith("validation_")}
    summary = mask_incomparable_metrics(run.summary, run.summary) | {HIDDEN_METRICS: hidden}
    return run._replace(history=history, summary=summary)
