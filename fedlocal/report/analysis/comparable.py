"""Choose metrics by which personalized runs can be compared with other runs.

Their `test_*` and `validation_*` are means over the models of all clients, each on data of all
clients. They are not comparable with the metrics of a single global model. The mean of the clients'
accuracies, each on that client's test examples, is comparable.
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

    These metrics are means over the clients' models, so they are not comparable with those of a
    global model. They are kept if all runs are personalized.

    Returns:
        All runs, with the hidden metrics set to None, and explanatory notes for the report.
    """
    runs = [
        _fill_in_personalization_flags(run, runs) if is_unfinished(run) else run for run in runs
    ]
    # A run with personalized models may also have a global model, which is comparable.
    personal = [_has_personal_parameters(run) and "companion" not in run.summary for run in runs]
    if len(runs) == 1 or not any(personal):
        return runs, []
    left_out = "" if all(personal) else " of runs with personal parameters are left out: they"
    metric = _choose_client_metric(runs)
    advice = (
        "by_client.md has each model's result on the held-out client"
        if are_tested_on_held_out_clients(runs)
        else f"compare {metric}"
    )
    notes = [
        f"test_* and validation_*{left_out} are means over the clients' models, each evaluated on"
        f" the data of all clients; {advice}"
    ]
    lacking = [run.label for run in runs if not _has_logged(run, metric)]
    if lacking and not are_tested_on_held_out_clients(runs):
        some_lack = (
            f"{len(lacking)} of {len(runs)} runs lack {metric}, the first is run {lacking[0]}"
        )
        problem = f"no run has {metric}" if len(lacking) == len(runs) else some_lack
        notes.append(f"{problem}; evaluate.clients=true measures it")
    if left_out:
        pairs = zip(runs, personal, strict=True)
        runs = [
            _hide_test_and_validation_metrics(run) if is_personal else run
            for run, is_personal in pairs
        ]
    return runs, notes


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
    # With `local_only`, the training loss also belongs to a model that no client uses.
    training_keys = (
        ("train_loss", "train_objective") if run.summary.get("own_models") == "instead" else ()
    )
    *history, summary = (
        {
            key: None if key in training_keys or GLOBAL_METRIC_PATTERN.fullmatch(key) else value
            for key, value in row.items()
        }
        for row in rows
    )
    # Tuning may still use the validation metrics to choose among the runs of one method.
    summary[HIDDEN_METRICS] = {
        key: run.summary[key] for key in summary if key.startswith("validation_")
    }
    return run._replace(history=history, summary=summary)
