"""Columns of a run with unequal clients, drop-outs, an attack and an early end, computed again."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

import fedlocal
from fedlocal import DropOut, Evaluate, Goal, SignFlip
from strategies import fedavg
from tests.support.problems.ragged import SIZES, ragged_clients, small_model

pytestmark = pytest.mark.extended

CLIENTS = [(x.double(), y) for x, y in ragged_clients()]
TESTS = [(x + 0.3, y) for x, y in CLIENTS]
LR, STEPS, BAD = 0.8, 3, 1
HONEST = [k for k in range(len(SIZES)) if k != BAD]


def run(rounds: int, goal: Goal):
    return fedlocal.simulate(
        small_model().double(),
        CLIENTS,
        fedavg(LR, STEPS),
        rounds,
        batch_size=None,
        test=TESTS[2],
        client_test=TESTS,
        seed=4,
        device="cpu",
        dtype=torch.float64,
        attack=SignFlip((BAD,)),
        faults=DropOut(0.3),
        evaluate=Evaluate(),
        diagnostics=True,
        goal=goal,
    )


def loss_and_gradient(model, k: int) -> tuple[float, torch.Tensor]:
    loss = cross_entropy(model(CLIENTS[k][0]), CLIENTS[k][1])
    parts = torch.autograd.grad(loss, [*model.parameters()])
    return loss.item(), torch.cat([part.flatten() for part in parts])


def trained(model, k: int) -> tuple[float, torch.Tensor]:
    """Mean loss of the local steps of a client, and its update."""
    model, losses, update = deepcopy(model), [], torch.zeros(())
    for _ in range(STEPS):
        loss, gradient = loss_and_gradient(model, k)
        losses.append(loss)
        update = update - LR * gradient
        parts = gradient.split([p.numel() for p in model.parameters()])
        with torch.no_grad():
            for p, part in zip(model.parameters(), parts, strict=True):
                p -= LR * part.view_as(p)
    return float(np.mean(losses)), update


def test_what_each_column_is_taken_over():
    end = run(40, Goal(metric="test_loss", patience=2)).last
    count, row = len(end.history), end.history[-1]
    assert 2 < count < 40
    before = run(count - 1, Goal())
    record = end.ledger.records[-1]
    answered = record.clients[record.steps > 0]
    assert BAD in answered and len(answered) < len(SIZES)
    # Of the honest clients that answered, weighted as in the mean of the strategy.
    here = [int(k) for k in answered if k != BAD]
    losses, updates = zip(*[trained(before.model.requires_grad_(), k) for k in here], strict=True)
    changes = torch.stack(updates)
    gradients = torch.stack([loss_and_gradient(end.model.requires_grad_(), k)[1] for k in HONEST])
    with torch.no_grad():
        outputs = [end.model(x) for x, _ in TESTS]
        pairs = [(outputs[k], TESTS[k][1]) for k in HONEST]
        rights = np.array([(o.argmax(1) == y).double().mean() for o, y in pairs])
        own = [cross_entropy(o, y).item() for o, y in pairs]
        held = (torch.cat([CLIENTS[k][i] for k in HONEST]) for i in (0, 1))
        train = cross_entropy(end.model(next(held)), next(held)).item()
    sizes = np.array(SIZES)
    for column, value in {
        "answered": len(answered),
        "period": STEPS,
        "local_steps": sum(one.steps.max() for one in end.ledger.records),
        "local_loss": np.average(losses, weights=sizes[here]),
        "train_loss": train,
        "test_loss": cross_entropy(outputs[2], TESTS[2][1]).item(),
        "client_loss_mean": np.mean(own),
        "client_loss_max": max(own),
        "client_accuracy_n": len(HONEST),
        "client_accuracy_mean": rights.mean(),
        "client_accuracy_std": rights.std(),
        "client_accuracy_pooled": np.average(rights, weights=sizes[HONEST]),
        "gradient_variance": (gradients - gradients.mean(0)).square().sum(1).mean().item(),
        "drift_norm": changes.norm(dim=1).mean().item(),
        "update_cosine": torch.cosine_similarity(changes, changes.mean(0)[None]).mean().item(),
        "uplink_bytes": sum(one.uplink_bytes.sum() for one in end.ledger.records),
    }.items():
        assert row[column] == pytest.approx(value, rel=1e-9), column
