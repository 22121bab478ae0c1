"""Train a `Pair`, and compute its right scores with scikit-learn."""

from math import prod

import numpy as np
import pytest
import torch
from sklearn import metrics
from torch import nn

import fedlocal
from strategies import fedavg
from tests.support.scoring.pairs import N

X = torch.rand(N, 5, generator=torch.Generator().manual_seed(3), dtype=torch.float64) * 4 - 2
METHODS = {"built_in": fedavg, "method": fedlocal.Method}


class Network(nn.Module):
    def __init__(self, pair):
        super().__init__()
        self.shape = pair.shape
        self.last = pair.last
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.linear = nn.Linear(5, prod(pair.shape), dtype=torch.float64)

    def forward(self, x):
        return self.last(self.linear(x).view(len(x), *self.shape))


def train(pair, kind="built_in", **options):
    scores = {"f1": fedlocal.MacroF1(), "auc": fedlocal.AUROC()}
    if pair.task == "regression":
        scores = {"mae": fedlocal.MeanAbsoluteError()}
    defaults = {
        "model": Network(pair),
        "clients": [(X, pair.targets)],
        "strategy": METHODS[kind](lr=0.01, period=1),
        "rounds": 1,
        "loss": pair.loss,
        "test": (X, pair.targets),
        "metrics": scores if pair.task else {},
        "runtime": "loop",
        "device": "cpu",
    }
    return fedlocal.simulate(**defaults | options)


@torch.no_grad()
def compute_scores(pair, model):
    """Return the columns of the test set; None where a cell must be empty."""
    scores = {"test_accuracy": None, "test_r2": None}
    if pair.task is None:
        return scores
    found, truth = (part.numpy() for part in pair.read(model(X), pair.targets))
    if pair.task == "regression":
        known = ~np.isnan(truth)
        error = metrics.mean_absolute_error(truth[known], found[known])
        columns = zip(
            *(part.reshape(len(truth), -1).T for part in (truth, found, known)), strict=True
        )
        r2 = np.mean([metrics.r2_score(y[kept], z[kept]) for y, z, kept in columns if kept.any()])
        return scores | {"test_r2": r2, "test_mae": error}
    predicted = found.argmax(1) if pair.task == "multiclass" else found > 0.5
    scores["test_accuracy"] = metrics.accuracy_score(truth[truth >= 0], predicted[truth >= 0])
    if pair.task == "multilabel":
        labels = [(y[y >= 0], p[y >= 0]) for y, p in zip(truth.T, found.T, strict=True)]
        scores["test_f1"] = np.mean([metrics.f1_score(y, p > 0.5) for y, p in labels])
        return scores | {"test_auc": np.mean([metrics.roc_auc_score(*one) for one in labels])}
    scores["test_f1"] = metrics.f1_score(truth, predicted, average="macro")
    if found.ndim == 2 and len(np.unique(truth)) < found.shape[1]:
        return scores | {"test_auc": None}
    truth = truth if found.ndim == 1 else np.eye(found.shape[1])[truth]
    return scores | {"test_auc": metrics.roc_auc_score(truth, found)}


def assert_right(result, pair, model=None):
    expected = compute_scores(pair, model or result.model)
    found = {key: result.history[-1].get(key) for key in expected}
    assert found == pytest.approx(expected, abs=1e-10), (found, expected)


def list_warnings(caplog):
    """Return the warnings that name a setting of the scoring, without those of failing metrics."""
    return [line for line in caplog.messages if "scoring." in line and "has no value" not in line]
