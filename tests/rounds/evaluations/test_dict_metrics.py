"""Metrics of outputs and targets that return a dict."""

from math import isnan, nan

import pytest
import torch
from sklearn.metrics import recall_score
from torchmetrics import ClasswiseWrapper, MetricCollection
from torchmetrics.classification import MulticlassRecall

import fedlocal
from fedlocal.objective.metrics import Evaluated
from fedlocal.objective.scoring.decision import PredictionRule
from fedlocal.rounds.evaluations.batch_scores import RaggedBatchConcatenator
from fedlocal.rounds.evaluations.client_columns import summarize_client_scores
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics
from fedlocal.rounds.evaluations.scoring import ClientScore
from strategies import local_sgd

X = torch.randn(60, 3, generator=torch.Generator().manual_seed(0))
Y = torch.arange(60) % 3
CLIENTS = [(X[:21], Y[:21]), (X[21:], Y[21:])]
SCORED = Evaluated(X, Y, PredictionRule(1))
STRATEGY = local_sgd(0.1, 1)


def recalls(outputs, targets):
    return {c: (outputs.argmax(1)[targets == c] == c).double().mean() for c in range(3)}


class Recalls(MulticlassRecall):
    def compute(self):
        return dict(enumerate(super().compute()))


def run(method, metrics, **more):
    evaluate = fedlocal.Evaluate(every=2, clients=True)
    options = {"test": (X, Y), "client_test": CLIENTS, "evaluate": evaluate, "runtime": "loop"}
    model = torch.nn.Linear(3, 3)
    return fedlocal.simulate(model, CLIENTS, method, 4, metrics=metrics, **options, **more)


@pytest.mark.extended
@pytest.mark.parametrize("method", [STRATEGY, fedlocal.Method()])
def test_each_key_has_its_columns(method):
    metrics = {
        "recall": recalls,
        "summed": Recalls(3, average=None),
        "wrapped": ClasswiseWrapper(MulticlassRecall(3, average=None), prefix="c"),
        "all": MetricCollection({"macro": MulticlassRecall(3)}),
    }
    result = run(method, metrics, checkpoint=fedlocal.Checkpointing(best="test_recall_1"))
    row = result.history[-1]
    expected = recall_score(Y, result.last.model(X).argmax(1), average=None)
    for column in ("test_recall_{}", "test_wrapped_c{}", "client_summed_{}_pooled"):
        assert [row[column.format(c)] for c in range(3)] == pytest.approx(expected)
    assert row["client_all_macro_pooled"] == pytest.approx(expected.mean())
    assert row["client_recall_0_n"] == 2
    assert all(one.keys() == row.keys() for one in result.history)
    assert not {"test_recall", "client_recall_mean", "client_summed_pooled"} & row.keys()


@pytest.mark.parametrize("column", ["test_recall", "test_recall_7"])
def test_a_goal_needs_one_of_the_keys(column):
    with pytest.raises(ValueError, match=f"{column} has no value.*test_recall_0"):
        run(STRATEGY, {"recall": recalls}, goal=fedlocal.Goal(column, 2.0))


def test_undefined_entries_and_diverged_models(caplog):
    metrics = CustomMetrics({"f1": lambda outputs, targets: {"wer": 1, "rare": nan}})
    assert metrics.compute(SCORED, "") == {"f1_wer": 1, "f1_rare": None}
    assert "f1_rare has no value" in caplog.text
    assert isnan(metrics.compute(SCORED._replace(outputs=X * nan), "")["f1_wer"])
    assert metrics.find_direction("test_f1_wer") is False


def test_a_client_that_diverges_before_the_keys_are_known_counts():
    metrics = CustomMetrics({"recall": recalls})
    sets = SCORED._replace(outputs=X * nan), SCORED
    scores = [ClientScore(metrics.compute(one, ""), {}) for one in sets]
    columns = summarize_client_scores(metrics, scores)
    assert isnan(columns["client_recall_0_mean"]) and "client_recall_mean" not in columns


def test_a_key_cannot_replace_another_metric(caplog):
    metrics = CustomMetrics({"a_b": lambda *_: 1, "a": lambda *_: {"b": 2}})
    assert metrics.compute(SCORED, "") == {"a_b": 1, "a": None}
    assert "choose another key" in caplog.text


def test_batches_are_padded_only_if_no_entry_changes():
    parts = [Evaluated(X[None, :n], Y[None, :n], PredictionRule(2)) for n in (2, 5)]
    pad = RaggedBatchConcatenator(parts).pad_if_invariant
    assert pad(lambda part: {"rows": len(part.targets)}) is not None
    assert pad(lambda part: {"rows": len(part.targets), "cells": part.targets.numel()}) is None
