"""Scores and curves of a classifier on a set of examples.

DeLong, DeLong, Clarke-Pearson. Comparing the Areas under Two or More Correlated Receiver Operating
Characteristic Curves. Biometrics 44, 1988.

Obuchowski. Nonparametric Analysis of Clustered ROC Curve Data. Biometrics 53, 1997.
"""

from math import nan
from typing import NamedTuple

import numpy as np

from fedlocal.runs.results.predictions_file import NO_CLASS
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.logistic_fit import compute_likelihood_sums, fit_logistic_by_newton, sigmoid

BINARY_SCORES = ("auc", "sensitivity", "specificity", "brier", "calibration_slope")
SCORES = ("accuracy", *BINARY_SCORES)
# Values of 1 - specificity at which curves are averaged.
FALSE_POSITIVE_RATES = np.linspace(0, 1, 201)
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
        """Return the sensitivity at each of `FALSE_POSITIVE_RATES`."""
        from sklearn.metrics import roc_curve

        rates, sensitivities, _ = roc_curve(self.target, self.logit)
        return np.interp(FALSE_POSITIVE_RATES, rates, sensitivities)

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
    """Return, for each of `values`, the fraction of smaller elements in `sorted_reference`.

    Equal elements count half, as in the AUC.
    """
    ends = sorted_reference.searchsorted(values, "left") + sorted_reference.searchsorted(
        values, "right"
    )
    return ends / (2 * len(sorted_reference))
