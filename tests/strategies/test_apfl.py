import numpy as np
import pytest
import torch

from strategies import apfl, fedavg
from strategies.apfl import InterpolationState, Mixture
from tests.support.problems.least_squares import RUNTIMES, distance, least_squares, simulate
from tests.support.problems.two_clients import of_each, vector

PROBLEM = least_squares()
ROUNDS = 3


def test_worked_example():
    def step(view, own):
        companion = Mixture(0.25, learns=True)
        state = InterpolationState(own, (), torch.tensor(0.25).double(), torch.tensor(0.0).double())
        state = companion.begin(state, view.start, None)
        after = companion.step(view.gradient(view.start), view.start, state, view)
        return companion.model(state, view.start).item(), after.own.item(), after.share.item()

    mixtures, owns, shares = zip(*of_each(step, vector(0.5), vector(3.0)), strict=True)
    assert distance(mixtures, (0.875, 1.5)) < 1e-12
    assert distance(owns, (0.478125, 3.0625)) < 1e-12
    assert distance(shares, (0.29375, 0.75)) < 1e-12


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("learns", [True, False])
def test_follows_the_paper(runtime, learns):
    result = simulate(PROBLEM, apfl(0.05, 4, 0.3, learns), ROUNDS, runtime=runtime)
    shared, own, alpha = PROBLEM.start, [PROBLEM.start] * 5, [0.3] * 5
    for _ in range(ROUNDS):
        ends = []
        for k, gradient in enumerate(PROBLEM.gradients):
            w = shared
            for h in range(4):
                slope, apart = gradient(alpha[k] * own[k] + (1 - alpha[k]) * w), own[k] - w
                w, own[k] = w - 0.05 * gradient(w), own[k] - 0.05 * alpha[k] * slope
                if h == 0 and learns:
                    alpha[k] = float(np.clip(alpha[k] - 0.05 * apart @ slope, 0, 1))
            ends.append(w)
        shared = np.average(ends, axis=0, weights=PROBLEM.sizes)
    state = result.client_states.companion.state
    assert distance(state.own, own) < 1e-12
    assert distance(state.share, alpha) < 1e-12
    assert distance(result.params, shared) < 1e-12


@pytest.mark.extended
def test_without_an_own_share_it_is_fedavg():
    options = {"client_test": PROBLEM.clients, "participation": 0.6, "batch_size": 3}
    mixed = simulate(PROBLEM, apfl(0.05, 4, 0.0, learns=False), ROUNDS, **options)
    plain = simulate(PROBLEM, fedavg(0.05, 4), ROUNDS, **options)
    assert torch.equal(mixed.params, plain.params)
    columns = "client_loss_mean", "global_client_loss_mean"
    for column in columns:
        assert mixed.history[-1][column] == plain.history[-1]["client_loss_mean"]


def test_with_nothing_else_each_client_trains_alone():
    result = simulate(PROBLEM, apfl(0.05, 4, 1.0, learns=False), ROUNDS)
    for k, gradient in enumerate(PROBLEM.gradients):
        x = PROBLEM.start
        for _ in range(4 * ROUNDS):
            x = x - 0.05 * gradient(x)
        assert distance(result.client_states.companion.state.own[k], x) < 1e-12


def test_mistakes():
    with pytest.raises(ValueError, match="0 is FedAvg, 1 is local training"):
        apfl(alpha=1.5)
