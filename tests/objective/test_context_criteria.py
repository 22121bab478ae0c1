"""Losses that read what a client knows: worked examples, limits, and the formulas in numpy."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn import functional as F

from fedlocal import MOON, FedDecorr, FedLC, FedNTD, FedRS

LOGITS, FIRST = torch.tensor([[2.0, 1.0, 0.0]], dtype=torch.float64), torch.tensor([0])
PLAIN = 0.4076
COUNTS = [16, 1, 81]


def known(z=None, received=None, previous=None, logits=None, counts=None):
    """A context with given features, logits of the received model, and label counts."""

    def model(features, output=None):
        return SimpleNamespace(features=lambda layer: torch.as_tensor(features), output=output)

    context = model(z)
    context.received, context.previous = model(received, logits), model(previous)
    context.label_counts = None if counts is None else torch.tensor(counts).double()
    return context


def row(*values: float) -> Tensor:
    return torch.tensor([values], dtype=torch.float64)


CORRELATED = torch.tensor([[1, 2, 0], [2, 3, 1], [3, 5, 0], [4, 4, 1]], dtype=torch.float64)
WORKED = {
    "moon": (MOON(1, 0.5), known(row(1, 0), row(1, 1), row(0, 1)), PLAIN + 0.2176),
    "moon, t = 1": (MOON(1, 1), known(row(1, 0), row(1, 1), row(0, 1)), PLAIN + 0.4008),
    "moon, one model": (MOON(1), known(row(1, 0), row(1, 1), row(1, 1)), PLAIN + np.log(2)),
    "ntd": (FedNTD(1, 3), known(logits=row(1, 2, 0)), PLAIN + 0.1157),
    "ntd, one model": (FedNTD(1, 3), known(logits=LOGITS), PLAIN),
    "lc": (FedLC(), known(counts=COUNTS), 0.3243),
    "lc, equal counts": (FedLC(), known(counts=[16, 16, 16]), PLAIN),
    "lc, adjusted": (FedLC(logit_adjustment=True), known(counts=COUNTS), 0.5354),
    "rs": (FedRS(0.5), known(counts=[16, 0, 81]), 0.3064),
    "rs, all classes": (FedRS(0.5), known(counts=COUNTS), PLAIN),
    "decorr": (FedDecorr(1), known(CORRELATED), PLAIN + 0.63),
}


@pytest.mark.parametrize("name", WORKED)
def test_worked_examples(name):
    loss, context, expected = WORKED[name]
    assert float(loss(LOGITS, FIRST, context)) == pytest.approx(expected, abs=6e-5)
    assert float(loss(LOGITS, FIRST)) == pytest.approx(PLAIN, abs=6e-5)


RNG = np.random.default_rng(5)
N, C, D = 7, 4, 5
OUTPUT, TEACHER = RNG.standard_normal((2, N, C))
Z, ZG, ZP = RNG.standard_normal((3, N, D))
TARGET, HELD = RNG.integers(0, C, N), np.array([5, 0, 30, 2])


def log_softmax(a):
    return a - np.log(np.exp(a).sum(1, keepdims=True))


def entropy(a):
    return -log_softmax(a)[np.arange(N), TARGET].mean()


def moon(mu, t):
    def similar(a, b):
        return np.exp((a * b).sum(1) / np.linalg.norm(a, axis=1) / np.linalg.norm(b, axis=1) / t)

    near, far = similar(Z, ZG), similar(Z, ZP)
    return entropy(OUTPUT) - mu * np.log(near / (near + far)).mean()


def ntd(beta, t):
    total = 0.0
    for ours, theirs, own in zip(OUTPUT, TEACHER, TARGET, strict=True):
        p, q = (log_softmax(np.delete(a, own)[None] / t)[0] for a in (ours, theirs))
        total += (np.exp(q) * (q - p)).sum()
    return entropy(OUTPUT) + beta * t**2 * total / N


def decorr(beta):
    correlation = np.corrcoef(Z.T)
    beside = correlation[~np.eye(D, dtype=bool)]
    return entropy(OUTPUT) + beta * ((N - 1) ** 2 / N) * (beside**2).mean()


def lc(tau):
    return entropy(OUTPUT - tau * np.where(HELD, HELD, 1e-8) ** -0.25)


def rs(alpha):
    return entropy(OUTPUT * np.where(HELD, 1, alpha))


CONTEXT = known(Z, ZG, ZP, torch.from_numpy(TEACHER), HELD)


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (MOON(2.0, 0.7), moon(2.0, 0.7)),
        (FedNTD(0.5, 2.0), ntd(0.5, 2.0)),
        (FedDecorr(0.3), decorr(0.3)),
        (FedLC(0.8), lc(0.8)),
        (FedRS(0.6), rs(0.6)),
        (MOON(0), entropy(OUTPUT)),
        (FedNTD(0), entropy(OUTPUT)),
        (FedDecorr(0), entropy(OUTPUT)),
        (FedLC(0), entropy(OUTPUT)),
        (FedRS(1), entropy(OUTPUT)),
    ],
    ids=str,
)
def test_the_formula_in_numpy(loss, expected):
    found = loss(torch.from_numpy(OUTPUT), torch.from_numpy(TARGET), CONTEXT)
    assert float(found) == pytest.approx(expected, abs=1e-7)


@pytest.mark.parametrize("loss", [FedNTD, FedLC, FedRS])
def test_texts_with_targets_that_are_left_out(loss):
    """Each counted target is an example of its own, wherever the classes stand."""
    output, target = torch.from_numpy(OUTPUT), torch.from_numpy(TARGET).clone()
    target[2] = -100
    kept = target >= 0
    context = known(logits=torch.from_numpy(TEACHER)[kept], counts=HELD)
    expected = loss()(output[kept], target[kept], context)
    for dim in (-1, 1):
        context.received.output = torch.from_numpy(TEACHER)[None].movedim(-1, dim)
        given = output[None].movedim(-1, dim), target[None], context
        assert float(loss(ignore_index=-100)(*given)) == pytest.approx(float(expected))


def test_a_batch_of_one_example_has_no_correlation():
    assert torch.equal(FedDecorr()(LOGITS, FIRST, known(row(1, 2))), F.cross_entropy(LOGITS, FIRST))
