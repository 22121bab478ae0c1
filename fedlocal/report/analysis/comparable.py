"""Choose metrics by which runs can be compared: with personalized models, and in a file's units.

The `test_*` and `validation_*` of a personalized run are mean scores of the clients' models, or the
scores of one model that stands for them. Neither is comparable with the scores of a global model.
The mean of the clients' accuracies, each on that client's test examples, is comparable.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from math import isclose, isfinite
from typing import Any

from fedlocal.report.runs import FinishedRun, add_to_summary, is_unfinished, list_logged_values
from fedlocal.report.selection.groups import Group, list_runs
from fedlocal.report.settings import STRATEGY_TARGET
from fedlocal.rounds.evaluations.columns import FILE_UNITS_SUFFIX, split_score_column
from fedlocal.utils.files.run_layout import PERSONAL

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
