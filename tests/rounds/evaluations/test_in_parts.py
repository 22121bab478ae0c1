"""Sequences with many outputs are scored part by part, and have a perplexity."""

from math import exp, isnan

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

import fedlocal
from fedlocal import CrossEntropy
from fedlocal.objective.losses import cross_entropy
from fedlocal.rounds.evaluations import model_outputs
from tests.support.equal_weights import local_sgd

V, T = 11, 5


class Bigram(nn.Embedding):
    """A row of scores for each token."""

    def __init__(self):
        super().__init__(V, V, dtype=torch.float64)
        self.weight.data = torch.from_numpy(np.random.default_rng(0).normal(size=(V, V)))


def texts(n, seed, ignoring=False):
    x, y = torch.randint(0, V, (2, n, T), generator=torch.Generator().manual_seed(seed))
    if ignoring:
        y[:4], y[5:9, 1:] = -100, -100  # a whole part, and most of others
    return x, y


def run(loss=cross_entropy, ignoring=False, model=None, **more):
    sets = [texts(n, n, ignoring) for n in (12, 17, 23)]
    more |= {"loss": loss, "test": sets[2], "client_test": sets[1:], "dtype": torch.float64}
    return fedlocal.simulate(model or Bigram(), sets[:2], local_sgd(0.1, 2), 1, 12, **more), sets


def by_hand(result, x, y):
    scores, y = result.params.numpy().reshape(V, V)[x.numpy()], y.numpy()
    scores, y = scores[y >= 0], y[y >= 0]
    losses = np.log(np.exp(scores).sum(1)) - scores[np.arange(len(y)), y]
    return losses.mean(), (scores.argmax(1) == y).mean()


@pytest.fixture(autouse=True)
def _parts_of_three(monkeypatch):
    monkeypatch.setattr(model_outputs, "MAX_OUTPUT_ELEMENTS", 3 * T * V)


@pytest.mark.parametrize("ignoring", [False, True])
def test_means_are_over_the_targets_that_count(ignoring, monkeypatch):
    from fedlocal.rounds.evaluations import scoring

    sizes, counting = [], scoring.count_correct
    monkeypatch.setattr(
        scoring, "count_correct", lambda *a: sizes.append(len(a[0])) or counting(*a)
    )
    result, sets = run(CrossEntropy(ignore_index=-100) if ignoring else cross_entropy, ignoring)
    row, (loss, accuracy) = result.history[-1], by_hand(result, *sets[2])
    assert max(sizes) == 3
    both = [torch.cat(pair) for pair in zip(*sets[1:], strict=True)]
    expected = {
        "test_loss": loss,
        "test_accuracy": accuracy,
        "test_perplexity": exp(loss),
        "train_loss": by_hand(result, *map(torch.cat, zip(*sets[:2], strict=True)))[0],
        "client_loss_mean": np.mean([by_hand(result, *one)[0] for one in sets[1:]]),
        "client_accuracy_pooled": by_hand(result, *both)[1],
    }
    assert {key: row[key] for key in expected} == pytest.approx(expected, rel=1e-13)


def total(output, target):
    return F.cross_entropy(output.flatten(0, 1), target.flatten(), reduction="sum")


@pytest.mark.extended
@pytest.mark.parametrize(
    "loss", [total, CrossEntropy([*range(1, V + 1)]), CrossEntropy(label_smoothing=0.1)]
)
def test_other_losses_have_their_own_value_and_no_perplexity(loss):
    result, (*_, (x, y)) = run(loss)
    row = result.history[-1]
    assert row["test_loss"] == pytest.approx(loss(result.model(x), y).item(), rel=1e-13)
    assert "test_perplexity" not in row


def test_examples_that_act_on_one_another_stay_together():
    class Centred(Bigram):
        def forward(self, x):
            return super().forward(x) - super().forward(x).mean(0)

    result, (*_, (x, y)) = run(model=Centred())
    expected = cross_entropy(result.model(x), y).item()
    assert result.history[-1]["test_loss"] == pytest.approx(expected, rel=1e-13)


def test_a_metric_of_the_users_keeps_its_name():
    result, _ = run(metrics={"perplexity": lambda outputs, targets: len(outputs)})
    assert result.history[-1]["test_perplexity"] == 23


def test_one_part_without_predictions_spoils_the_set():
    model = Bigram()
    model.weight.data[0] = 1e308
    model = nn.Sequential(model, nn.Threshold(1e300, 0.0), nn.Linear(V, V, dtype=torch.float64))
    nn.init.constant_(model[2].weight, 10.0)
    x, y = texts(9, 0)
    x = x.clamp(min=1)
    test = x.clone(), y
    test[0][7, 0] = 0
    result = fedlocal.simulate(
        model, [(x, y)], local_sgd(0.1, 1), 1, test=test, dtype=torch.float64
    )
    row = result.history[-1]
    assert not isnan(row["train_loss"])
    assert all(isnan(row[f"test_{name}"]) for name in ("loss", "accuracy", "perplexity"))
