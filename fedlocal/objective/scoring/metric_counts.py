"""Metrics that can be computed from counts, which are summed over the batches of a set."""

from collections.abc import Iterable
from math import nan
from typing import Any

import numpy as np

from fedlocal.objective.metrics import (
    F1,
    NO_TARGET_REASON,
    BalancedAccuracy,
    ClassCounts,
    CountedMetric,
    Evaluated,
    MacroF1,
    MacroPrecision,
    MacroRecall,
    Precision,
    Recall,
    TopKAccuracy,
    Undefined,
    check_top_k,
    count_predictions,
    is_in_top_k,
)
from fedlocal.objective.scoring.decision import (
    select_predictions_and_labels,
    select_scores_and_labels,
)

_COUNTED = (
    TopKAccuracy,
    Precision,
    Recall,
    F1,
    MacroPrecision,
    MacroRecall,
    MacroF1,
    BalancedAccuracy,
)


def can_compute_from_counts(metrics: Iterable[Any]) -> bool:
    """Return whether all metrics can be computed from running counts, without storing outputs.

    This holds for the built-in metrics of classes except `AUROC`, but not for their subclasses.
    """
    return all(type(metric) in _COUNTED for metric in metrics)


class MetricCounts:
    """Running per-class counts, from which classification metrics are computed."""

    def __init__(self, metrics: Iterable[Any]) -> None:
        """Start with zero counts; `metrics` are the metrics that `compute` will compute."""
        self._in_top = {metric.k: 0 for metric in metrics if isinstance(metric, TopKAccuracy)}
        # Numbers of true, of predicted and of correctly predicted elements per class, [3, C].
        self._by_class = np.zeros((3, 1), np.int64)
        self._is_defined = True

    def add(self, part: Evaluated) -> None:
        """Add the predictions and targets of one batch to the counts."""
        output, targets, rule, _ = part
        assert rule is not None and rule.axis is not None
        self._is_defined &= part.is_defined
        classes = output.shape[rule.axis]
        predicted, true = (
            t.cpu().numpy() for t in select_predictions_and_labels(output, targets, rule)
        )
        self._by_class = self._by_class + np.array(count_predictions(true, predicted, classes))
        for k in self._in_top:
            found = is_in_top_k(*select_scores_and_labels(output, targets, rule), min(k, classes))
            self._in_top[k] += int(found.sum())

    def compute(self, metric: Any) -> float:
        """Compute the metric over all added batches; NaN if an element has no prediction.

        Raises:
            Undefined: The loss leaves out all targets.
            ValueError: The metric is not defined for this number of classes.
        """
        true, predicted, correct = self._by_class
        if not self._is_defined:
            return nan
        if not true.any():
            raise Undefined(NO_TARGET_REASON)
        if isinstance(metric, TopKAccuracy):
            check_top_k(metric.k, len(true))
            return self._in_top[metric.k] / int(true.sum())
        if isinstance(metric, CountedMetric):
            return metric.score_counts(ClassCounts(true, predicted, correct))
        is_f1 = type(metric) is MacroF1
        hits = 2 * correct if is_f1 else correct
        total = true + predicted if is_f1 else true
        return float(np.mean(hits[total > 0] / total[total > 0]))
