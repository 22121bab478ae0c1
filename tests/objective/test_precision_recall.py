"""Precision, recall and F1, against scikit-learn."""

import numpy as np
import pytest
import torch
from sklearn.metrics import precision_recall_fscore_support

import fedlocal
from fedlocal.objective.metrics import Evaluated, Undefined
from fedlocal.objective.scoring.decision import PredictionRule
from fedlocal.objective.scoring.metric_counts import MetricCounts
from fedlocal.settings.compose import compose
from fedlocal.settings.targets import build_metrics

BINARY = fedlocal.Precision(), fedlocal.Recall(), fedlocal.F1()
MACRO = fedlocal.MacroPrecision(), fedlocal.MacroRecall(), fedlocal.MacroF1()
rng = np.random.default_rng(0)
SCORES = torch.tensor(rng.normal(size=(60, 4)))
LABELS = torch.tensor(rng.integers(0, 2, (60, 4)))
Y = LABELS[:, 0]
ARGMAX, THRESHOLD = PredictionRule(1), PredictionRule(None)


def expect(true, predicted, average):
    scores = precision_recall_fscore_support(true, predicted, average=average, zero_division=0)
    return pytest.approx(scores[:3], abs=1e-12)


@pytest.mark.parametrize(
    ("given", "predicted"),
    [
        (Evaluated(SCORES[:, :2], Y, ARGMAX), SCORES[:, :2].argmax(1)),
        (Evaluated(SCORES[:, :1], Y[:, None].double(), THRESHOLD), SCORES[:, 0] > 0),
        (Evaluated(SCORES[:, 0], 2 * Y - 1, PredictionRule(None, lowest=-1)), SCORES[:, 0] > 0),
        (Evaluated(SCORES[:, 0] - 99, Y, THRESHOLD), 0 * Y),
    ],
)
def test_two_classes(given, predicted):
    assert [one.of(given) for one in BINARY] == expect(Y, predicted, "binary")
    assert [one.of(given) for one in MACRO] == expect(Y, predicted, "macro")


@pytest.mark.parametrize(
    ("given", "predicted"),
    [
        (Evaluated(SCORES, Y, ARGMAX), SCORES.argmax(1)),
        (Evaluated(SCORES, LABELS, THRESHOLD, fedlocal.Scoring("multilabel")), SCORES > 0),
    ],
)
def test_more_classes_or_labels_need_an_average(given, predicted):
    assert [one.of(given) for one in MACRO] == expect(given.targets, predicted, "macro")
    with pytest.raises(ValueError, match="use macro_precision, macro_recall or macro_f1"):
        fedlocal.F1().of(given)


def test_counts_of_batches_skip_ignored_targets():
    counts = MetricCounts(BINARY)
    targets = Y.masked_fill(torch.arange(60) < 9, -100)
    for rows in (slice(20), slice(20, None)):
        counts.add(Evaluated(SCORES[rows, :2], targets[rows], ARGMAX))
    assert [*map(counts.compute, BINARY)] == expect(Y[9:], SCORES[9:, :2].argmax(1), "binary")


@pytest.mark.parametrize(("metric", "shift"), [(BINARY[0], -99), (BINARY[1], 0), (BINARY[2], -99)])
def test_a_set_without_positives(metric, shift):
    with pytest.raises(Undefined, match="positive class"):
        metric.of(Evaluated(SCORES[:, 0] + shift, 0 * Y, THRESHOLD))


def test_the_options():
    cfg = compose("metrics=[precision,recall,f1,macro_precision,macro_recall,macro_f1]").cfg
    assert [*build_metrics(cfg).values()] == [*BINARY, *MACRO]


@pytest.mark.extended
@pytest.mark.parametrize("given", ["metrics=recal", "metrics=[f1,recal]", "-m metrics=[f1,recal]"])
def test_an_unknown_metric_gets_the_options(cli, given):
    assert "no metrics=recal (did you mean recall?); one of auroc, " in cli(*given.split()).refused
