from dataclasses import replace

import numpy as np
import pytest
import torch

from fedlocal.runtime import Loop
from strategies.fedala import LastAndWeights, LearnedStart, fedala
from strategies.fedavg import fedavg
from strategies.scaffold import ControlVariates
from tests.problems import RUNTIMES, distance, simulate, two_layers
from tests.two_clients import vector

PROBLEM = two_layers()
ROUNDS = 4


def test_worked_example():
    state = LastAndWeights(vector(2.0), vector(1.0))
    companion = LearnedStart()
    state = companion.begin(state, vector(1.0), lambda x: x - 4)
    assert state.weights.item() == 0 and companion.start(state, vector(1.0)).item() == 2


@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize(("steps", "last_tensors", "first"), [(1, 0, 0), (3, 1, 21)])
def test_follows_the_paper(runtime, steps, last_tensors, first):
    strategy = fedala(0.05, 4, 20.0, steps, last_tensors)
    result = simulate(PROBLEM, strategy, ROUNDS, runtime=runtime)
    shared, last, weights = PROBLEM.start, [PROBLEM.start] * 5, np.ones((5, 24))
    for _ in range(ROUNDS):
        for k, gradient in enumerate(PROBLEM.gradients):
            apart = shared - last[k]
            for _ in range(steps):
                slope = gradient(last[k] + apart * weights[k]) * apart
                weights[k, first:] = np.clip(weights[k] - 20 * slope, 0, 1)[first:]
            w = last[k] + apart * weights[k]
            for _ in range(4):
                w = w - 0.05 * gradient(w)
            last[k] = w
        shared = np.average(last, axis=0, weights=PROBLEM.sizes)
    state = result.client_states.companion.state
    assert distance(state.weights, weights) < 1e-11 and weights.min() < 0.9
    assert distance(state.last, last) < 1e-11
    assert distance(result.params, shared) < 1e-11


def test_without_steps_of_the_weights_it_is_fedavg():
    # Batched products round otherwise where clients share their start.
    options = {"participation": 0.6, "batch_size": 3, "runtime": Loop()}
    plain = simulate(PROBLEM, fedavg(0.05, 4), ROUNDS, **options)
    still = simulate(PROBLEM, fedala(0.05, 4, weight_lr=0), ROUNDS, **options)
    assert torch.equal(still.params, plain.params)


def test_methods_that_need_clients_at_the_anchor_refuse_it():
    with pytest.raises(ValueError, match="clients that all start from its global model"):
        replace(fedala(weights="uniform"), correction=ControlVariates())
