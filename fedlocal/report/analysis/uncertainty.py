"""Differences between two results, with confidence intervals and p-values.

Nadeau, Bengio. Inference for the Generalization Error. Machine Learning 52, 2003.
Holm. A Simple Sequentially Rejective Multiple Test Procedure. Scand. J. Statist. 6, 1979.
"""

from collections.abc import Mapping, Sequence
from math import ceil, isnan, log2, nan, sqrt
from types import MappingProxyType
from typing import NamedTuple

import numpy as np

from fedlocal.report.runs import Repeat
from fedlocal.report.selection.groups import Caveat
from fedlocal.utils.arrays import FloatArray

SIGNIFICANCE_LEVEL = 0.05
# With fewer pairs, the p-value of the sign-flip test cannot fall below `SIGNIFICANCE_LEVEL`.
MIN_PAIRS = 6
# Number of random sign flips for more than 16 pairs; up to 16, the test is exact.
RESAMPLES = 99_999
# Relative error that rounding to float32 leaves between two differences.
_ROUNDING = 2**-22


class MetricSample(NamedTuple):
    """Statistics of one metric over the seeds and folds of one configuration.

    Attributes:
        mean: Mean over the runs; nan if a run has no value.
        deviation: Sample standard deviation over the runs; 0 for a single run.
        size: Number of runs.
        values: Value of each run, by seed and fold; empty if only the moments are known.
        test_train_ratio: Ratio of test to training examples if the runs are folds; else 0.
        text: What a table shows in place of the mean, if anything.
        is_rankable: Whether the result may be marked as the best. False for diverged or unfinished
            runs, whose cost is misleadingly low, and for final metrics that were measured far from
            the budget at which the runs are compared.
        caveats: The caveats of the runs.
    """

    mean: float
    deviation: float = 0.0
    size: int = 1
    values: Mapping[Repeat, float] = MappingProxyType({})
    test_train_ratio: float = 0.0
    text: str = ""
    is_rankable: bool = True
    caveats: frozenset[Caveat] = frozenset()


class Difference(NamedTuple):
    """The mean of paired differences with its confidence interval; undefined values are nan.

    Attributes:
        pairs: Number of paired seeds or folds.
        difference: Mean of the differences.
        low: Lower bound of the 95 % interval.
        high: Upper bound of the 95 % interval.
    """

    pairs: int
    difference: float
    low: float = nan
    high: float = nan


def compute_paired_differences(a: MetricSample, b: MetricSample) -> FloatArray:
    """Return the differences a - b of a metric between runs with the same seed and fold.

    Runs without a partner are ignored. The result has one value per seed. Under cross-validation it
    has one value per fold instead, which is the mean over that fold's seeds.
    """
    by_pair: dict[int | None, list[float]] = {}
    for repeat in sorted(a.values.keys() & b.values.keys()):
        # Seeds on one fold share all examples, so they are not independent samples of the data.
        pair = repeat.fold if a.test_train_ratio else repeat.seed
        by_pair.setdefault(pair, []).append(a.values[repeat] - b.values[repeat])
    return np.array([np.mean(some) for some in by_pair.values()], dtype=np.float64)


def compare_paired(a: MetricSample, b: MetricSample) -> Difference:
    """Return the mean of a - b over runs paired by seed or fold, with its 95 % t interval.

    Cross-validation folds share training examples, so the variance of the mean is widened to s² (1
    / n + `test_train_ratio`) (Nadeau and Bengio). The bounds are nan for fewer than two pairs. They
    are also nan for fewer than `MIN_PAIRS` pairs with the same nonzero difference, because discrete
    scores such as accuracies tie by chance.
    """
    differences = compute_paired_differences(a, b)
    count = len(differences)
    mean = float(differences.mean()) if count else nan
    if count < 2:
        return Difference(count, mean)
    if count < MIN_PAIRS and np.isfinite(differences).all():
        rounding = min(_ROUNDING * max(abs(a.mean), abs(b.mean)), 0.01 * abs(differences[0]))
        if np.ptp(differences) < rounding:
            return Difference(count, mean)
    variance = differences.var(ddof=1) * (1 / count + a.test_train_ratio)
    half_width = _compute_t_quantile(count - 1) * sqrt(variance)
    return Difference(count, mean, mean - half_width, mean + half_width)


def is_indistinguishable(a: MetricSample, b: MetricSample) -> bool:
    """Return whether the 95 % confidence interval of the difference of two means includes 0.

    The paired t interval is used if it is defined, and Welch's unpaired interval otherwise. If
    neither is defined, as for single runs, the result is False.
    """
    if not isnan((interval := compare_paired(a, b)).low):
        return interval.low <= 0 <= interval.high
    variances = [one.deviation**2 * (1 / one.size + one.test_train_ratio) for one in (a, b)]
    if min(a.size, b.size) < 2 or not sum(variances):
        return False
    spread = variances[0] ** 2 / (a.size - 1) + variances[1] ** 2 / (b.size - 1)
    degrees_of_freedom = sum(variances) ** 2 / spread
    half_width = _compute_t_quantile(degrees_of_freedom) * sqrt(sum(variances))
    return abs(a.mean - b.mean) <= half_width


def compute_sign_flip_p_value(differences: FloatArray) -> float:
    """Return the two-sided p-value of a sign-flip permutation test; nan for too few pairs.

    >>> compute_sign_flip_p_value(np.arange(1.0, 7.0))
    0.03125
    """
    from scipy.stats import permutation_test

    if len(differences) < MIN_PAIRS or not np.isfinite(differences).all():
        return nan
    # SciPy enumerates all sign flips if there are at most `n_resamples`.
    test = permutation_test(
        (differences,),
        np.mean,
        permutation_type="samples",
        n_resamples=RESAMPLES,
        batch=10_000,
        rng=0,
    )
    return float(test.pvalue)


def apply_holm_correction(p_values: Sequence[float]) -> list[float]:
    """Return Holm-corrected p-values; values of nan count toward the number of tests.

    >>> apply_holm_correction([0.04, 0.01, 0.03])
    [0.06, 0.03, 0.06]
    """
    p = np.array(p_values, dtype=float)
    order = np.argsort(p)
    p[order] = np.minimum(np.maximum.accumulate(p[order] * np.arange(len(p), 0, -1)), 1)
    return p.tolist()


def count_pairs_for_significance(comparison_count: int) -> int:
    """Return the fewest pairs of runs with which a sign-flip test can reach p < 0.05.

    `comparison_count` is the number of tests over which the p-values are Holm-corrected.

    >>> [count_pairs_for_significance(count) for count in (1, 2, 4, 9)]
    [6, 7, 8, 9]
    """
    return ceil(log2(2 * comparison_count / SIGNIFICANCE_LEVEL))


def _compute_t_quantile(degrees_of_freedom: float) -> float:
    """Return the critical value of Student's t for a two-sided 95 % interval."""
    from scipy.special import stdtrit

    return float(stdtrit(degrees_of_freedom, 1 - SIGNIFICANCE_LEVEL / 2))
