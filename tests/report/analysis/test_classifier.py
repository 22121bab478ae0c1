"""Scores of a classifier against scikit-learn, statsmodels and DeLong's sums over all pairs."""

from math import isnan

import numpy as np
import pytest
import statsmodels.api as sm
from sklearn import metrics

from fedlocal.report.analysis import predictions as classifier

RNG = np.random.default_rng(0)
# Rounded, so that some are equal.
LOGITS = np.round(2 * RNG.standard_normal(300), 1)
TARGETS = (RNG.random(300) < 1 / (1 + np.exp(0.3 - 0.6 * LOGITS))).astype(int)


def of(targets, logits):
    targets, logits = np.array(targets), np.array(logits, dtype=float)
    return classifier.LabeledPredictions(
        targets, (logits > 0).astype(int), logits, np.arange(len(targets))
    )


def test_scores():
    predicted, shares = LOGITS > 0, 1 / (1 + np.exp(-LOGITS))
    expected = {
        "accuracy": metrics.accuracy_score(TARGETS, predicted),
        "auc": metrics.roc_auc_score(TARGETS, LOGITS),
        "sensitivity": metrics.recall_score(TARGETS, predicted),
        "specificity": metrics.recall_score(TARGETS, predicted, pos_label=0),
        "brier": metrics.brier_score_loss(TARGETS, shares),
        "calibration_slope": sm.Logit(TARGETS, sm.add_constant(LOGITS)).fit(disp=0).params[1],
    }
    ours = {name: of(TARGETS, LOGITS).compute_score(name) for name in classifier.SCORES}
    assert ours == pytest.approx(expected, rel=1e-8)


def test_the_variance_of_the_auc():
    wins = (np.sign(LOGITS[TARGETS == 1, None] - LOGITS[TARGETS == 0]) + 1) / 2
    expected = sum(wins.mean(axis).var(ddof=1) / wins.shape[1 - axis] for axis in (0, 1))
    assert of(TARGETS, LOGITS).compute_auc() == pytest.approx((wins.mean(), expected))


def test_the_variance_of_the_auc_with_groups_is_that_of_their_bootstrap():
    rng = np.random.default_rng(0)
    groups = np.repeat(np.arange(150), 4)
    targets = (rng.random(150)[groups] + 0.3 * rng.normal(size=600) > 0.5).astype(int)
    logits = targets + rng.normal(size=150)[groups] + 0.3 * rng.normal(size=600)
    draws = (np.arange(600).reshape(-1, 4)[rng.integers(150, size=150)].ravel() for _ in range(400))
    expected = np.var([of(targets[rows], logits[rows]).compute_auc()[0] for rows in draws])
    by_row = of(targets, logits)
    assert by_row._replace(group=groups).compute_auc()[1] == pytest.approx(expected, rel=0.2)
    assert by_row.compute_auc()[1] < 0.6 * expected


def test_copies_within_a_group_add_no_information():
    rows = np.repeat(np.arange(300), 9)
    copied = of(TARGETS[rows], LOGITS[rows])._replace(group=rows)
    assert copied.compute_auc() == pytest.approx(of(TARGETS, LOGITS).compute_auc())


def test_curves():
    tested = of(TARGETS, LOGITS)
    rates, sensitivities = tested.compute_roc_curve()
    assert np.trapezoid(sensitivities, rates) == pytest.approx(tested.compute_auc()[0], abs=2e-3)
    predicted, observed = tested.compute_calibration_curve(5)
    assert (np.diff(predicted) > 0).all() and observed.mean() == pytest.approx(TARGETS.mean())


@pytest.mark.parametrize(
    ("targets", "logits", "undefined"),
    [
        ([1, 1, 1], [1, -1, 2], {"auc", "specificity", "calibration_slope"}),
        ([0, 0, 1, 1], [-2, -1, 1, 2], {"calibration_slope"}),
        ([0, 1, 1], [0, 0, 0], {"calibration_slope"}),
        ([], [], {*classifier.SCORES}),
    ],
)
def test_undefined_scores(targets, logits, undefined):
    assert {
        one for one in classifier.SCORES if isnan(of(targets, logits).compute_score(one))
    } == undefined


def test_the_order_of_tied_examples_does_not_bend_the_calibration_curve():
    tested = of(np.repeat([0, 1], 50), np.zeros(100))
    assert tested.compute_calibration_curve(4).tolist() == [[0.5] * 4] * 2
