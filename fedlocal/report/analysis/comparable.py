"""Choose metrics by which personalized runs can be compared with other runs.

Their `test_*` and `validation_*` are means of the scores of the clients' models, or the scores of
one model that stands for them. Neither is comparable with the scores of a global model. The mean of
the clients' accuracies, each on that client's test examples, is comparable.
"""

import re
from collections.abc import Sequence
from typing import Any

from fedlocal.report.analysis.file_units import is_main_error
from fedlocal.report.overrides import get_run_setting_text, is_unfinished
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.utils.run_layout import PERSONAL

GLOBAL_METRIC_PATTERN = re.compile("(best_)?(test|validation)_.*")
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


def choose_accuracy_metric(groups: list[Group]) -> str:
    """Return the name of the accuracy metric by which these groups of runs are compared.

    It is normally "test_accuracy". It is "client_accuracy_mean" if some runs are personalized, and
    at least as many runs have logged that metric as are not personalized. Runs that all test on a
    held-out client always use "test_accuracy".
    """
    runs = [run for group in groups for run in group.runs]
    if are_tested_on_held_out_clients(runs):
        return "test_accuracy"
    global_count = sum(not _has_personal_parameters(run) for run in runs)
    per_client_count = sum(_has_logged(run, CLIENT_ACCURACY) for run in runs)
    has_personal = global_count < len(runs) and per_client_count
    return CLIENT_ACCURACY if has_personal and per_client_count >= global_count else "test_accuracy"


def are_tested_on_held_out_clients(runs: Sequence[FinishedRun]) -> bool:
    """Return whether every run was tested on the data of a client left out of training."""
    return all(isinstance(run.summary.get("held_out"), str) for run in runs)


def drop_incomparable_metrics(runs: list[FinishedRun]) -> tuple[list[FinishedRun], list[str]]:
    """Hide the test and validation metrics of personalized runs that are compared with others.

    These metrics are not comparable with those of a global model; see `SCORE_MEANINGS`. They are
    kept if all runs are personalized.

    Returns:
        All runs, with the hidden metrics set to None, and explanatory notes for the report.
    """
    runs = [
        _fill_in_personalization_flags(run, runs) if is_unfinished(run) else run for run in runs
    ]
    kinds = [*map(_classify_test_scores, runs)]
    if len(runs) == 1 or not any(kinds):
        return runs, []
    left_out = "" if all(kinds) else " are left out: they"
    metric = _choose_client_metric(runs)
    advice = (
        "by_client.md has each model's result on the held-out client"
        if are_tested_on_held_out_clients(runs)
        else f"compare {metric}"
    )
    notes = [
        f"test_* and validation_* of runs with {_RUN_KINDS[kind]}{left_out} {meaning};"
        f" the first such run is {runs[kinds.index(kind)].label}; {advice}"
        for kind, meaning in SCORE_MEANINGS.items()
        if kind in kinds
    ]
    lacking = [run.label for run in runs if not _has_logged(run, metric)]
    if lacking and not are_tested_on_held_out_clients(runs):
        some_lack = (
            f"{len(lacking)} of {len(runs)} runs lack {metric}, the first is run {lacking[0]}"
        )
        problem = f"no run has {metric}" if len(lacking) == len(runs) else some_lack
        notes.append(f"{problem}; evaluate.clients=true measures it")
    if left_out:
        pairs = zip(runs, kinds, strict=True)
        runs = [_hide_test_and_validation_metrics(run) if kind else run for run, kind in pairs]
    return runs, notes


def is_hidden_metric(run: FinishedRun, metric: str) -> bool:
    """Return whether `drop_incomparable_metrics` has hidden this metric of the run."""
    return HIDDEN_METRICS in run.summary and _is_incomparable(metric, run.summary)


def mask_incomparable_metrics(row: dict[str, Any], summary: dict[str, Any]) -> dict[str, Any]:
    """Return a row of a run without a global model, with None for the incomparable metrics."""
    return {key: None if _is_incomparable(key, summary) else value for key, value in row.items()}


def _is_incomparable(metric: str, summary: dict[str, Any]) -> bool:
    """Return whether a metric of a run without a global model is unfit for comparisons."""
    if metric in ("train_loss", "train_objective"):
        # With personal parameters, each client's model is scored on its own training examples.
        return summary.get("own_models") == "instead"
    return bool(GLOBAL_METRIC_PATTERN.fullmatch(metric))


def _classify_test_scores(run: FinishedRun) -> str:
    """Return the run's key of `SCORE_MEANINGS`, or "" if its scores are those of a global model."""
    if (kind := run.summary.get("own_models", "")) in SCORE_MEANINGS:
        return kind
    # A companion by itself leaves the global model complete.
    return "parts" if _has_personal_parameters(run) and "companion" not in run.summary else ""


def _fill_in_personalization_flags(run: FinishedRun, runs: list[FinishedRun]) -> FinishedRun:
    """Return a copy of an unfinished run whose summary says whether it is personalized.

    The summary entries that say so are copied from the first finished run in `runs` with the same
    strategy and personalization settings, if there is one.
    """

    def identify_method(other: FinishedRun) -> list[str]:
        keys = "strategy._target_", "companion._target_", "model.personal", "model.buffers"
        return [get_run_setting_text(other, key) for key in keys]

    similar_summaries = (
        other.summary
        for other in runs
        if not is_unfinished(other) and identify_method(other) == identify_method(run)
    )
    summary = next(similar_summaries, {})
    entries = {key: summary[key] for key in ("own_models", "companion") if key in summary}
    return run._replace(summary=run.summary | entries)


def _has_personal_parameters(run: FinishedRun) -> bool:
    """Return whether a run is personalized: its clients keep their own parameters or buffers."""
    model = run.summary.get("config", {}).get("model")
    model_config = model if isinstance(model, dict) else {}
    # A result that was saved from Python has no such settings.
    has_personal_state = (run.folder / PERSONAL).exists() or run.summary.get(
        "own_models"
    ) == "parts"
    has_personal_state = "own_models" in run.summary if is_unfinished(run) else has_personal_state
    if "companion" not in run.summary and run.summary.get("own_models") == "beside":
        # The clients keep full models, as in gossip, and their mean is the run's result.
        has_personal_state = False
    return (
        has_personal_state
        or bool(model_config.get("personal"))
        or model_config.get("buffers") == "personal"
    )


def _has_logged(run: FinishedRun, column: str) -> bool:
    """Return whether a run has a value of this column in any round."""
    return any(row.get(column) is not None for row in run.history)


def _choose_client_metric(runs: Sequence[FinishedRun]) -> str:
    """Return the mean over clients to compare: of the accuracy, or of a regression's error."""
    if not any(_has_logged(run, key) for run in runs for key in ("test_r2", "client_r2_mean")):
        return CLIENT_ACCURACY
    errors = (key for run in runs for key in run.summary if is_main_error(key))
    return next((key for key in errors if key.startswith("client_")), "client_loss_mean")


def _hide_test_and_validation_metrics(run: FinishedRun) -> FinishedRun:
    """Return a copy of a personalized run whose test and validation metrics are None."""
    rows: Sequence[dict[str, Any]] = [*run.history, run.summary]
    *history, summary = (mask_incomparable_metrics(row, run.summary) for row in rows)
    # Tuning may still use the validation metrics to choose among the runs of one method.
    summary[HIDDEN_METRICS] = {
        key: run.summary[key] for key in summary if key.startswith("validation_")
    }
    return run._replace(history=history, summary=summary)
