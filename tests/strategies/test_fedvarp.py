import numpy as np
import pytest
import torch

from fedlocal.runs.checkpoints.checkpoint import from_plain, to_plain
from fedlocal.slots.inner import ExponentialRate
from strategies import fedavg
from tests.support.equal_weights import fedvarp
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.strategies.samplings import (
    StatedChances,
)

pytestmark = pytest.mark.extended

PROBLEM = least_squares()
LR, H = 0.05, 4


def paper(records, rates, server_lr=1.0, expected=None):
    """Algorithm 1; `expected` is the size of a cohort whose members are drawn one by one."""
    x, y = PROBLEM.start, np.zeros((5, 7))
    for record, lr in zip(records, rates, strict=True):
        v = y.mean(axis=0)
        for k in record.clients:
            w = x
            for _ in range(H):
                w = w - lr * PROBLEM.gradients[k](w)
            delta = (x - w) / (lr * H)
            v, y[k] = v + (delta - y[k]) / (expected or len(record.clients)), delta
        if len(record.clients):
            x = x - server_lr * lr * H * v
    return x, y


@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("server_lr", [1.0, 0.6])
def test_follows_the_paper(runtime, server_lr):
    strategy = fedvarp(ExponentialRate(LR, 0.9), H, server_lr)
    result = simulate(PROBLEM, strategy, 8, runtime=runtime, participation=0.4)
    x, y = paper(result.ledger.records, [row["lr"] for row in result.history], server_lr)
    assert distance(result.params, x) < 1e-12
    assert distance(result.server_state.mixing.last.everyone(), -H * y) < 1e-12
    assert result.client_states.mixing == ()


def test_the_chances_of_a_sampling_weigh_the_news_alone():
    strategy = fedvarp(LR, H).beside(sampling=StatedChances())
    result = simulate(PROBLEM, strategy, 8, participation=0.5)
    assert len({len(record.clients) for record in result.ledger.records}) > 1
    assert distance(result.params, paper(result.ledger.records, [LR] * 8, expected=2.5)[0]) < 1e-12


def test_with_everybody_present_it_is_fedavg():
    ours, theirs = (
        simulate(PROBLEM, one, 6, batch_size=2)
        for one in (fedvarp(LR, H, epochs=1), fedavg(LR, H, epochs=1, weights="uniform"))
    )
    assert distance(ours.params, theirs.params) < 1e-13
    assert ours.ledger.uplink_bytes == theirs.ledger.uplink_bytes
    assert ours.ledger.downlink_bytes == theirs.ledger.downlink_bytes


@pytest.mark.slow
def test_a_sample_reaches_the_minimum_that_fedavg_goes_around():
    def slope(strategy):
        x = simulate(PROBLEM, strategy, 400, participation=0.4).params.numpy()
        return np.linalg.norm(np.mean([g(x) for g in PROBLEM.gradients], axis=0))

    assert slope(fedvarp(0.1, 1)) < 1e-6 < 1e-2 < slope(fedavg(0.1, 1, weights="uniform"))


def test_updates_in_files_give_the_same_bits(tmp_path):
    here, spilled = (
        simulate(PROBLEM, fedvarp(LR, H), 8, participation=0.4, spill=folder)
        for folder in (None, str(tmp_path))
    )
    assert torch.equal(here.params, spilled.params)
    tables = here.server_state.mixing.last, spilled.server_state.mixing.last
    assert [{block.spilled for block in table.blocks} for table in tables] == [{False}, {True}]
    assert torch.equal(from_plain(to_plain(tables[1])).everyone(), tables[0].everyone())
