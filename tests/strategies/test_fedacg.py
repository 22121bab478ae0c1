from dataclasses import replace

import numpy as np
import pytest
import torch

from strategies import fedprox
from tests.support.equal_weights import bmuf, fedacg
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.strategies.samplings import StatedChances

pytestmark = pytest.mark.extended

PROBLEM = least_squares()
LR, H = 0.05, 4


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_follows_the_paper(runtime):
    factor, beta = 0.7, 0.3
    strategy = fedacg(LR, H, factor, beta)
    result = simulate(PROBLEM, strategy, 6, runtime=runtime, participation=0.6)
    theta, m = PROBLEM.start, np.zeros(7)
    for record in result.ledger.records:
        ahead, changes = theta + factor * m, []
        for k in record.clients:
            y = ahead
            for _ in range(H):
                y = y - LR * (PROBLEM.gradients[k](y) + beta * (y - ahead))
            changes.append(y - ahead)
        m = factor * m + np.mean(changes, axis=0)
        theta = theta + m
    assert distance(result.params, theta) < 1e-12
    assert distance(result.client_params[0], theta + factor * m) < 1e-12


def test_without_momentum_it_is_fedprox_to_the_bit_and_the_byte():
    ours, theirs = (
        simulate(PROBLEM, one, 3, batch_size=2)
        for one in (fedacg(LR, H, 0.0, 0.3, weights="examples"), fedprox(LR, H, 0.3))
    )
    assert torch.equal(ours.params, theirs.params)
    assert ours.ledger.downlink_bytes == theirs.ledger.downlink_bytes


def test_without_the_proximal_term_it_broadcasts_what_bmuf_does():
    ours, theirs = (
        simulate(PROBLEM, replace(one, sampling=StatedChances()), 6, participation=0.5)
        for one in (fedacg(LR, H, 0.7, 0.0), bmuf(LR, H, 1.0, 0.7, nesterov=True))
    )
    assert distance(ours.server_state.anchor[0], theirs.params) < 1e-12
