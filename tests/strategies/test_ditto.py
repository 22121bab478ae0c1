import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import Evaluate
from strategies import ditto, fedavg
from strategies.ditto import Ditto, DittoState
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.problems.two_clients import of_each, vector

PROBLEM = least_squares()
ROUNDS = 3


@pytest.mark.parametrize(("pull", "expected"), [(0.0, (0.405, 3.19)), (1.0, (0.5, 2.82))])
def test_worked_example(pull, expected):
    def two_steps(view, own):
        state = DittoState(own, ())
        for _ in range(2):
            state = Ditto(pull).step(view.gradient(view.start), view.start, state, view)
        return state.model.item()

    assert distance(of_each(two_steps, vector(0.5), vector(3.0)), expected) < 1e-12


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("pull", "own_lr"), [(0.0, None), (0.7, None), (2.0, 0.03)])
def test_follows_the_paper(runtime, pull, own_lr):
    strategy = ditto(0.05, 4, pull, own_lr)
    result = simulate(PROBLEM, strategy, ROUNDS, runtime=runtime)
    shared, own = PROBLEM.start, [PROBLEM.start] * 5
    for _ in range(ROUNDS):
        ends = []
        for k, gradient in enumerate(PROBLEM.gradients):
            w = shared
            for _ in range(4):
                w = w - 0.05 * gradient(w)
                own[k] = own[k] - (own_lr or 0.05) * (gradient(own[k]) + pull * (own[k] - shared))
            ends.append(w)
        shared = np.average(ends, axis=0, weights=PROBLEM.sizes)
    assert distance(result.client_states.companion.state.model, own) < 1e-12
    assert distance(result.params, shared) < 1e-12


def test_the_shared_model_is_that_of_fedavg_to_the_bit():
    options = {"batch_size": 3, "participation": 0.6}
    with_own = simulate(PROBLEM, ditto(0.05, 4, momentum=0.9), ROUNDS, **options)
    without = simulate(PROBLEM, fedavg(0.05, 4, momentum=0.9), ROUNDS, **options)
    assert torch.equal(with_own.params, without.params)
    assert [r["uplink_bytes"] for r in with_own.history] == [
        r["uplink_bytes"] for r in without.history
    ]


def test_a_client_that_waits_keeps_its_model():
    result = simulate(PROBLEM, ditto(0.05, 4), 1, participation=0.4)
    moved = (result.client_states.companion.state.model != torch.from_numpy(PROBLEM.start)).any(1)
    assert moved.sum() == 2


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_the_buffers_of_batch_norm_follow_the_own_model(runtime):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)).double()
    start = {name: t.clone() for name, t in model.state_dict().items()}
    clients = [
        (torch.randn(8, 3).double() + shift, torch.arange(8) % 2) for shift in (0.0, 1.0, 4.0)
    ]
    result = fedlocal.simulate(
        *(model, clients, ditto(0.1, 2, pull=0.0), 2, None),
        runtime=runtime, dtype=torch.float64, evaluate=Evaluate(clients=False),
    )  # fmt: skip
    companion = result.client_states.companion
    for k, (x, y) in enumerate(clients):
        model.load_state_dict(start)
        descent = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(4):
            descent.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            descent.step()
        own = nn.utils.parameters_to_vector(model.parameters()).detach()
        buffers = torch.cat([b.reshape(-1).double() for b in model.buffers()])
        assert distance(companion.state.model[k], own) < 1e-12
        assert distance(companion.buffers[k], buffers) < 1e-12


def test_mistakes():
    with pytest.raises(ValueError, match="0 is local training"):
        ditto(pull=-1)
    with pytest.raises(ValueError, match="own_lr"):
        ditto(own_lr=0)
