"""Per-client results from stored predictions, for `--across client` and the by_client files."""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from math import isnan, nan, sqrt
from pathlib import Path
from statistics import NormalDist
from typing import Any

import numpy as np

from fedlocal.migrations.results import are_groups_missing
from fedlocal.report.analysis.classifier import (
    BINARY_SCORES,
    FALSE_POSITIVE_RATES,
    MAX_BINS,
    MIN_BIN_SIZE,
    SCORES,
    LabeledPredictions,
)
from fedlocal.report.analysis.comparable import are_tested_on_held_out_clients
from fedlocal.report.analysis.loss_growth import HAS_GROWN_LOSS, has_grown_loss
from fedlocal.report.analysis.series import COSTS, REGION_COSTS, Series, is_evaluation_metric
from fedlocal.report.overrides import NAME, get_run_setting_text, is_unfinished
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.runs.results.predictions_file import (
    MAX_LISTED_CLIENTS,
    NO_GROUPS,
    Predictions,
    load_predictions,
)
from fedlocal.utils.run_layout import PREDICTIONS

CLIENT = "client"
ALL_CLIENTS = "all"
# Summary key that selects predictions: (owner of the model, client or None for all clients).
PREDICTION_SELECTOR = "predictions of"
Z_95 = NormalDist().inv_cdf(0.975)


def read_run_predictions(run: FinishedRun) -> Predictions | None:
    """Load the per-example test predictions from a run's folder.

    The result is None if the file is missing, or if the run diverged or is unfinished.
    """
    path = run.folder / PREDICTIONS
    # An unfinished run may still hold the predictions of the shorter run that it extends.
    if not path.exists() or run.diverged or is_unfinished(run):
        return None
    return _load_cached_predictions(path, path.stat().st_mtime_ns)


@lru_cache(256)
def _load_cached_predictions(path: Path, mtime_ns: int) -> Predictions:
    """Load a predictions file; `mtime_ns`, its modification time, only invalidates the cache."""
    return load_predictions(path)


def list_runs_without_predictions(group: Group) -> list[FinishedRun]:
    """Return a group's runs that finished without diverging, but stored no predictions."""
    complete = (run for run in group.runs if not (run.diverged or is_unfinished(run)))
    return [run for run in complete if not (run.folder / PREDICTIONS).exists()]


def list_prediction_metrics(groups: Sequence[Group]) -> tuple[str, ...]:
    """Return the names of the metrics that can be computed from the runs' saved predictions.

    Any saved predictions give the accuracy. Those of a binary task also give the AUC and other
    binary metrics.
    """
    stored = [one for group in groups if (one := _find_first_predictions(group)) is not None]
    if any(len(one.logit) for one in stored):
        return SCORES
    return ("accuracy",) if stored else ()


def compute_prediction_metric(run: FinishedRun, metric: str) -> float:
    """Compute a metric from the stored predictions of a run; nan if it is undefined."""
    return _pool_predictions([run]).compute_score(metric)


def split_groups_by_test_client(
    groups: Sequence[Group], include_local_models: bool = True
) -> list[Group]:
    """Split groups of runs by the client on whose test examples they are scored.

    Each group gives one group per client, unless there are too many clients to list, and one for
    all clients together. The new setting `client` tells them apart.

    Args:
        groups: The groups of runs; groups without predictions are left out.
        include_local_models: Whether to add groups for the models that single clients trained
            alone, each scored on every client's test examples.
    """
    parts = [
        part
        for group in groups
        for part in _split_group_by_test_client(group, include_local_models)
    ]
    if not are_tested_on_held_out_clients([run for group in groups for run in group.runs]):
        return parts
    # The setting `client` already names the held-out client.
    return [
        part._replace(settings={k: v for k, v in part.settings.items() if k != "dataset.held_out"})
        for part in parts
    ]


def _split_group_by_test_client(group: Group, include_local_models: bool) -> Iterator[Group]:
    """Yield a copy of a group of runs for each client on whose test examples it is scored.

    One more copy covers all clients together. With `include_local_models`, this is repeated for
    each model that a client trained alone. A group without saved predictions yields nothing.
    """
    if (predictions := _find_first_predictions(group)) is None:
        return
    names = predictions.names.tolist()
    clients_by_label = {name: name for name in names if len(names) <= MAX_LISTED_CLIENTS}
    if len(names) > 1:
        clients_by_label[
            ALL_CLIENTS if ALL_CLIENTS not in clients_by_label else f"{ALL_CLIENTS} clients"
        ] = None
    for owner in predictions.owners.tolist() if include_local_models else [""]:
        method = {"strategy": get_run_setting_text(group.runs[0], "strategy")} | group.settings
        if owner:
            name_keys = [key for key in ("strategy", NAME) if method.get(key)]
            method |= dict.fromkeys(name_keys, f"{owner} alone")
        for label, client in clients_by_label.items():
            runs = tuple(_restrict_run_to_client(run, owner, client) for run in group.runs)
            if _pool_predictions(runs[:1]).is_defined or any(run.diverged for run in runs):
                yield Group(f"{group.label} {label}", method | {CLIENT: label}, runs, group.caveats)


def _restrict_run_to_client(
    run: FinishedRun, model_owner: str, test_client: str | None
) -> FinishedRun:
    """Return a copy of a run that selects one model's predictions on one client's test examples.

    The copy has no history, evaluation metrics or costs, since those describe the whole run.

    Args:
        run: A run with stored predictions.
        model_owner: The client whose local-only model is scored; "" for the run's main model.
        test_client: The client whose test examples are scored; None for all clients.
    """
    costs = COSTS | REGION_COSTS
    summary = {
        k: v for k, v in run.summary.items() if not is_evaluation_metric(k) and k not in costs
    }
    summary |= {
        PREDICTION_SELECTOR: (model_owner, test_client),
        "divergence": "diverged" * run.diverged,
        HAS_GROWN_LOSS: has_grown_loss(run),
    }
    return run._replace(history=[], summary=summary)


def _find_first_predictions(group: Group) -> Predictions | None:
    """Return the first predictions of a group; None without any, or if a run lacks its own."""
    if list_runs_without_predictions(group):
        return None
    return next(filter(None, map(read_run_predictions, group.runs)), None)


def _pool_predictions(runs: Sequence[FinishedRun]) -> LabeledPredictions:
    """Concatenate the predictions of these runs; the result is empty if a run has none."""
    parts = list[LabeledPredictions]()
    for run in runs:
        stored = read_run_predictions(run)
        owner, client = run.summary.get(PREDICTION_SELECTOR, ("", None))
        if stored is None or owner not in stored.owners:
            return LabeledPredictions(
                np.zeros(0, np.int64), np.zeros(0, np.int64), np.zeros(0), NO_GROUPS
            )
        model = stored.owners.tolist().index(owner)
        rows = slice(None) if client is None else (stored.names == client)[stored.client]
        logit = stored.logit[model, rows] if len(stored.logit) else np.zeros(0)
        groups = stored.group if len(stored.group) else np.arange(len(stored.target))
        # Folds share no group.
        groups = groups[rows] * len(runs) + len(parts)
        if are_groups_missing(run.summary, stored.group):
            groups = NO_GROUPS
        target, predicted = stored.target[rows], stored.predicted[model, rows]
        parts.append(LabeledPredictions(target, predicted, logit, groups))
    pooled = LabeledPredictions(*map(np.concatenate, zip(*parts, strict=True)))
    return pooled if len(pooled.group) == len(pooled.target) else pooled._replace(group=NO_GROUPS)


def pool_folds_by_seed(group: Group) -> list[LabeledPredictions]:
    """Return a group's test predictions for each seed, joined over the cross-validation folds."""
    seeds = dict.fromkeys(run.seed for run in group.runs)
    return [_pool_predictions([run for run in group.runs if run.seed == seed]) for seed in seeds]


def compute_classification_metrics(group: Group) -> dict[str, Any]:
    """Compute classification metrics from a group's saved predictions, averaged over its seeds.

    Returns:
        A table row with the number of `examples`, the accuracy, the binary metrics such as `auc`,
        and the AUC's 95 % confidence interval as `auc_low` and `auc_high`. Undefined values are
        nan.
    """
    per_seed = pool_folds_by_seed(group)
    row: dict[str, Any] = {"examples": round(np.mean([len(one.target) for one in per_seed]))}
    for name in ("accuracy", *BINARY_SCORES):
        row[name] = float(np.mean([one.compute_score(name) for one in per_seed]))
        if name == "auc":
            half_width = Z_95 * sqrt(np.mean([one.compute_auc()[1] for one in per_seed]))
            bounds = np.clip([row[name] - half_width, row[name] + half_width], 0, 1).tolist()
            row["auc_low"], row["auc_high"] = (nan, nan) if isnan(half_width) else bounds
    return row


def compute_classifier_curve(group: Group, kind: str) -> Series:
    """Compute the ROC or calibration curve of a group of runs, averaged over its seeds.

    `kind` is "roc" or "calibration". The curve is empty unless every seed has saved predictions of
    a binary task in which both classes occur.
    """
    per_seed = pool_folds_by_seed(group)
    if not all(one.has_both_classes for one in per_seed):
        return Series([], [], [])
    if kind == "roc":
        # Every ROC curve starts at the origin.
        points = np.array(
            [
                [np.r_[0, FALSE_POSITIVE_RATES], np.r_[0, one.compute_roc_curve()]]
                for one in per_seed
            ]
        )
    else:
        bins = max(2, min(MAX_BINS, min(len(one.target) for one in per_seed) // MIN_BIN_SIZE))
        points = np.array([one.compute_calibration_curve(bins) for one in per_seed])
    deviation = points[:, 1].std(0, ddof=1).tolist() if len(per_seed) > 1 else []
    return Series(points[:, 0].mean(0).tolist(), points[:, 1].mean(0).tolist(), deviation)
