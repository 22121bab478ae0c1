"""Scores and curves from the stored predictions of classifiers, also for each client.

DeLong, DeLong, Clarke-Pearson. Comparing the Areas under Two or More Correlated Receiver Operating
Characteristic Curves. Biometrics 44, 1988.

Obuchowski. Nonparametric Analysis of Clustered ROC Curve Data. Biometrics 53, 1997.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from math import isnan, nan, sqrt
from pathlib import Path
from statistics import NormalDist
from typing import Any, NamedTuple

import numpy as np

from fedlocal.migrations.results import are_groups_missing
from fedlocal.report.analysis.metrics import (
    COSTS,
    REGION_COSTS,
    Series,
    are_tested_on_held_out_clients,
    is_evaluation_metric,
)
from fedlocal.report.runs import FinishedRun, is_read_at_end, is_unfinished
from fedlocal.report.selection.groups import Group, list_runs
from fedlocal.report.settings import NAME, STRATEGY
from fedlocal.runs.results.predictions_file import (
    MAX_LISTED_CLIENTS,
    NO_CLASS,
    NO_GROUPS,
    Predictions,
    load_predictions,
)
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.files.run_layout import PREDICTIONS
from fedlocal.utils.logistic_fit import compute_likelihood_sums, fit_logistic_by_newton, sigmoid

SCORES = ("accuracy", "auc", "sensitivity", "specificity", "brier", "calibration_slope")
# Values of 1 - specificity at which curves are averaged.
FALSE_POSITIVE_RATES = np.linspace(0, 1, 201)
CLIENT = "client"
ALL_CLIENTS = "all"
# Summary key that selects predictions: (owner of the model, client or None for all clients).
PREDICTION_SELECTOR = "predictions of"
Z_95 = NormalDist().inv_cdf(0.975)
# Maximum number of bins of a calibration curve, and minimum number of examples per bin.
MAX_BINS = 10
MIN_BIN_SIZE = 25


class LabeledPredictions(NamedTuple):
    """A classifier's predictions on n test examples, with their true labels.

    Attributes:
        target: True classes, [n].
        predicted: Predicted classes, [n].
        logit: Logits of class 1, [n]; empty unless the task is binary.
        group: The group of each example, such as its patient, [n]; empty if the groups are unknown.
    """

    target: IntArray
    predicted: IntArray
    logit: FloatArray
    group: IntArray

    @property
    def is_defined(self) -> bool:
        """True if there are examples, and every example has a prediction."""
        return len(self.target) > 0 and bool((self.predicted != NO_CLASS).all())

    @property
    def has_both_classes(self) -> bool:
        """True if the predictions are defined, the task is binary and both classes occur."""
        return self.is_defined and len(self.logit) > 0 and 0 < float(self.target.mean()) < 1

    def compute_score(self, name: str) -> float:
        """Compute the metric `name`, one of `SCORES`; nan where it is undefined."""
        if not self.is_defined or (name != "accuracy" and not len(self.logit)):
            return nan
        is_correct = self.predicted == self.target
        if name in ("sensitivity", "specificity"):
            is_correct = is_correct[self.target == (name == "sensitivity")]
        if name == "brier":
            return float(np.mean((sigmoid(self.logit) - self.target) ** 2))
        if name == "auc":
            return self.compute_auc()[0]
        if name == "calibration_slope":
            return self._compute_calibration_slope()
        return float(is_correct.mean()) if len(is_correct) else nan

    def compute_auc(self) -> tuple[float, float]:
        """Return (area under the ROC curve, its variance with each group as one unit).

        The estimate is Obuchowski's, which equals DeLong's if each group has one example.
        """
        if not self.has_both_classes:
            return nan, nan
        is_positive = self.target == 1
        positives, negatives = self.logit[is_positive], self.logit[~is_positive]
        above = _compute_fraction_below(np.sort(negatives), positives)
        below = 1 - _compute_fraction_below(np.sort(positives), negatives)
        auc = float(above.mean())
        if not len(self.group):
            return auc, nan
        ids, groups = np.unique(self.group, return_inverse=True)
        variance = 0.0
        shares = list[FloatArray]()
        for members, fractions in (groups[is_positive], above), (groups[~is_positive], below):
            if (count := len(np.unique(members))) < 2:
                return auc, nan
            shares.append(np.bincount(members, fractions - auc, len(ids)) / len(members))
            variance += count / (count - 1) * shares[-1] @ shares[-1]
        variance += 2 * len(ids) / (len(ids) - 1) * shares[0] @ shares[1]
        return auc, max(float(variance), 0.0)

    def compute_roc_curve(self) -> FloatArray:
        """Return the origin and `FALSE_POSITIVE_RATES` with their sensitivities, [2, points]."""
        from sklearn.metrics import roc_curve

        rates, sensitivities, _ = roc_curve(self.target, self.logit)
        curve = FALSE_POSITIVE_RATES, np.interp(FALSE_POSITIVE_RATES, rates, sensitivities)
        return np.insert(curve, 0, 0.0, axis=1)

    def compute_calibration_curve(self, bins: int) -> FloatArray:
        """Return mean probability and observed rate of class 1 in equal-sized bins, [2, bins]."""
        # Tied examples share their outcomes, or their order would decide which bin gets class 1.
        _, ties, counts = np.unique(self.logit, return_inverse=True, return_counts=True)
        outcomes = (np.bincount(ties, self.target) / counts)[ties]
        class_probabilities = sigmoid(self.logit)
        parts = np.array_split(np.argsort(self.logit, kind="stable"), bins)
        return np.array(
            [[values[part].mean() for part in parts] for values in (class_probabilities, outcomes)]
        )

    def _compute_calibration_slope(self) -> float:
        """Return the slope of a logistic regression of the true labels on the logits."""
        if not self.has_both_classes or not (scale := float(self.logit.std())) > 1e-12:
            return nan
        x = np.stack([np.ones(len(self.logit)), (self.logit - self.logit.mean()) / scale], axis=1)
        fit = fit_logistic_by_newton(lambda at: compute_likelihood_sums(x, self.target, at), 2)
        return nan if fit.separating.any() else float(fit.coefficients[1] / scale)


def _compute_fraction_below(sorted_reference: FloatArray, values: FloatArray) -> FloatArray:
    """Return the fraction of smaller reference values for each value; equal ones count half."""
    first, end = (sorted_reference.searchsorted(values, side) for side in ("left", "right"))
    return (first + end) / (2 * len(sorted_reference))


def read_run_predictions(run: FinishedRun) -> Predictions | None:
    """Load a run's test predictions; None unless they are those of its reported result."""
    path = run.folder / PREDICTIONS
    # An unfinished run may still hold the predictions of the shorter run that it extends.
    if not path.exists() or run.diverged or is_unfinished(run) or not is_read_at_end(run):
        return None
    return _load_cached_predictions(path, path.stat().st_mtime_ns)


@lru_cache(256)
def _load_cached_predictions(path: Path, mtime_ns: int) -> Predictions:
    """Load a predictions file; `mtime_ns`, its modification time, only invalidates the cache."""
    return load_predictions(path)


def list_runs_without_predictions(group: Group) -> list[FinishedRun]:
    """Return a group's runs that finished without diverging, but have no predictions to show."""
    complete = (run for run in group.runs if not (run.diverged or is_unfinished(run)))
    return [
        run for run in complete if not (is_read_at_end(run) and (run.folder / PREDICTIONS).exists())
    ]


def list_prediction_metrics(groups: Sequence[Group]) -> tuple[str, ...]:
    """Return the metrics of the stored predictions: the accuracy, and more for a binary task."""
    stored = [one for group in groups if (one := _find_first_predictions(group)) is not None]
    if any(len(one.logit) for one in stored):
        return SCORES
    return ("accuracy",) if stored else ()


def compute_prediction_metric(run: FinishedRun, metric: str) -> float:
    """Compute a metric from the stored predictions of a run; nan if it is undefined."""
    return _pool_predictions([run]).compute_score(metric)


def compute_classification_metrics(group: Group) -> dict[str, Any]:
    """Return the `examples` and `SCORES` of a group, with the 95 % interval of its AUC.

    The folds of a seed are pooled, and the seeds are averaged. Undefined values are nan.
    """
    per_seed = _pool_folds_by_seed(group)
    row: dict[str, Any] = {"examples": round(np.mean([len(one.target) for one in per_seed]))}
    for name in SCORES:
        row[name] = float(np.mean([one.compute_score(name) for one in per_seed]))
        if name == "auc":
            half_width = Z_95 * sqrt(np.mean([one.compute_auc()[1] for one in per_seed]))
            bounds = np.clip([row[name] - half_width, row[name] + half_width], 0, 1).tolist()
            row["auc_low"], row["auc_high"] = (nan, nan) if isnan(half_width) else bounds
    return row


def compute_classifier_curve(group: Group, kind: str) -> Series:
    """Compute the "roc" or "calibration" curve; empty unless each seed has seen both classes."""
    per_seed = _pool_folds_by_seed(group)
    if not all(one.has_both_classes for one in per_seed):
        return Series([], [], [])
    if kind == "roc":
        points = np.array([one.compute_roc_curve() for one in per_seed])
    else:
        bins = max(2, min(MAX_BINS, min(len(one.target) for one in per_seed) // MIN_BIN_SIZE))
        points = np.array([one.compute_calibration_curve(bins) for one in per_seed])
    deviation = points[:, 1].std(0, ddof=1).tolist() if len(per_seed) > 1 else []
    return Series(points[:, 0].mean(0).tolist(), points[:, 1].mean(0).tolist(), deviation)


def split_groups_by_test_client(
    groups: Sequence[Group], include_local_models: bool = True
) -> list[Group]:
    """Split each group with predictions by the client on whose test examples it is scored.

    A group gives one part for each client, unless they are too many, and one for all of them. The
    setting `client` tells the parts apart. With `include_local_models`, each model that a client
    trained alone gets such parts too.
    """
    parts = [part for group in groups for part in _split_group(group, include_local_models)]
    if are_tested_on_held_out_clients(list_runs(groups)):
        for part in parts:
            # The setting `client` already names the held-out client.
            part.settings.pop("dataset.held_out", None)
    return parts


def _split_group(group: Group, include_local_models: bool) -> Iterator[Group]:
    if (predictions := _find_first_predictions(group)) is None:
        return
    names = predictions.names.tolist()
    clients = {name: name for name in names if len(names) <= MAX_LISTED_CLIENTS}
    if len(names) > 1:
        clients[f"{ALL_CLIENTS} clients" if ALL_CLIENTS in clients else ALL_CLIENTS] = None
    caveats = group.collect_caveats()
    for owner in predictions.owners.tolist() if include_local_models else [""]:
        method = {STRATEGY: group.runs[0].get_setting(STRATEGY)} | group.settings
        method |= {key: f"{owner} alone" for key in (STRATEGY, NAME) if owner and method.get(key)}
        for label, client in clients.items():
            runs = tuple(_restrict_run(run, owner, client) for run in group.runs)
            if _pool_predictions(runs[:1]).is_defined or group.diverged:
                settings = method | {CLIENT: label}
                yield Group(f"{group.label} {label}", settings, runs, group.all_settings, caveats)


def _restrict_run(run: FinishedRun, owner: str, client: str | None) -> FinishedRun:
    """Select one model's predictions on one client, and drop the metrics of the whole run.

    `owner` is the client that trained the model alone, or "". `client` is None for all clients.
    """
    costs = COSTS | REGION_COSTS
    summary = {k: v for k, v in run.summary.items() if not (is_evaluation_metric(k) or k in costs)}
    summary |= {PREDICTION_SELECTOR: (owner, client), "divergence": "diverged" * run.diverged}
    return run._replace(history=[], summary=summary)


def _find_first_predictions(group: Group) -> Predictions | None:
    """Return the first predictions of a group; None without any, or if a run lacks its own."""
    if list_runs_without_predictions(group):
        return None
    return next(filter(None, map(read_run_predictions, group.runs)), None)


def _pool_folds_by_seed(group: Group) -> list[LabeledPredictions]:
    seeds = dict.fromkeys(run.seed for run in group.runs)
    return [_pool_predictions([run for run in group.runs if run.seed == seed]) for seed in seeds]


def _pool_predictions(runs: Sequence[FinishedRun]) -> LabeledPredictions:
    """Concatenate the predictions of these runs; the result is empty if a run has none."""
    parts = list[LabeledPredictions]()
    for run in runs:
        stored = read_run_predictions(run)
        owner, client = run.summary.get(PREDICTION_SELECTOR, ("", None))
        if stored is None or owner not in stored.owners:
            no_classes = np.zeros(0, np.int64)
            return LabeledPredictions(no_classes, no_classes, np.zeros(0), NO_GROUPS)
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
