import pickle
from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest
import torch

import fedlocal
from fedlocal import Loop
from strategies import fedala, fedavg
from strategies.fedala import LearnedStart, LearnedStartState
from strategies.scaffold import ControlVariates
from tests.support.choices import every_pair
from tests.support.large_cohorts import as_if_large
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    least_squares,
    repeated_rows,
    simulate,
    two_layers,
)
from tests.support.problems.two_clients import vector

PROBLEM = two_layers()
ROUNDS = 4


def test_worked_example():
    state = LearnedStartState(vector(2.0), vector(1.0))
    companion = LearnedStart()
    state = companion.begin(state, vector(1.0), lambda x: x - 4)
    assert state.weights.item() == 0 and companion.start(state, vector(1.0)).item() == 2


@pytest.mark.extended
@pytest.mark.each_value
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


def learn_blend(problem, client, round_index, shared, last, weights, is_first):
    """Return the weights after passes over batches of 2 from 80% of the examples; count passes."""
    a, b = problem.features[client], problem.targets[client][:, 0]
    bits = np.random.Philox(key=[0, client], counter=[0, 0, 22, round_index])
    sample = np.random.Generator(bits).permutation(len(a))[: int(0.8 * len(a)) // 2 * 2]
    losses = []
    while not losses or (is_first and (len(losses) < 11 or np.std(losses[-10:]) >= 0.1)):
        error = np.zeros(2)
        for rows in sample.reshape(-1, 2):
            error = a[rows] @ (last + (shared - last) * weights) - b[rows]
            weights = np.clip(weights - 0.1 * (a[rows].T @ error / 2) * (shared - last), 0, 1)
        losses.append(np.mean(error**2) / 2)
    return weights, len(losses)


@pytest.mark.extended
@every_pair
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("participation", [1.0, 0.6])
@pytest.mark.parametrize("cohort", [nullcontext, as_if_large])
def test_learns_by_passes_over_mini_batches(runtime, participation, cohort, monkeypatch):
    def draw_first_two(clients, members, steps, *others):
        return [np.tile(clients.examples(k)[:2], (4, 1)) for k in members]

    monkeypatch.setattr("fedlocal.data.clients.clients.Clients.cohort_batches", draw_first_two)
    problem, options = least_squares(), {"runtime": runtime, "participation": participation}
    with cohort():
        result = simulate(
            problem, fedala(0.05, 4, 0.1), 5, batch_size=2, batch_order="round", **options
        )
    shared, last, weights = problem.start, np.zeros((5, 7)), np.ones((5, 7))
    rounds, passes = [0] * 5, set()

    def blend(k, t):
        if rounds[k]:
            weights[k], count = learn_blend(
                problem, k, t, shared, last[k], weights[k], rounds[k] == 1
            )
            passes.add(count)
        return last[k] + (shared - last[k]) * weights[k]

    for t, members in enumerate(record.clients for record in result.ledger.records):
        for k in members:
            y, a, b = blend(k, t), problem.features[k][:2], problem.targets[k][:2, 0]
            for _ in range(4):
                y = y - 0.05 * a.T @ (a @ y - b) / 2
            last[k], rounds[k] = y, rounds[k] + 1
        shared = np.average(last[members], axis=0, weights=problem.by_examples[members])
    assert distance(result.params, shared) < 1e-12 and max(passes) > 11
    for k in range(5):
        assert distance(result.client_model(k)[0].weight.detach()[0], blend(k, 5)) < 1e-12


def test_passes_end_without_convergence_and_leave_the_lower_layers():
    own = replace(fedala(weight_lr=0.001).companion, first=1)  # type: ignore[type-var]
    losses = iter(torch.arange(1000.0))
    state = own.end(own.init(torch.zeros(2)), torch.zeros(2))
    state = own.learn(state, torch.ones(2), lambda _: [lambda x: (torch.ones(2), next(losses))])
    assert next(losses) == 100 and state.weights.tolist() == pytest.approx([1, 0.9], abs=1e-5)


@pytest.mark.extended
def test_evaluation_scores_the_adapted_models_and_does_not_change_training():
    problem, strategy = repeated_rows(), fedala(0.05, 4)
    often, once = (
        simulate(problem, strategy, 3, evaluate=fedlocal.Evaluate(every=every, clients=True))
        for every in (1, 3)
    )
    assert torch.equal(often.params, once.params)
    errors = [once.client_model(k)(x[0]) - y[0] for k, (x, y) in enumerate(problem.clients)]
    expected = np.mean([error.item() ** 2 / 2 for error in errors])
    assert often.history[-1]["client_loss_mean"] == pytest.approx(expected, rel=1e-12)
    with pytest.warns(UserWarning, match="not adapted to the last global model"):
        pickle.loads(pickle.dumps(once)).client_model(0)


@pytest.mark.extended
def test_without_steps_of_the_weights_it_is_fedavg():
    # Batched products round otherwise where clients share their start.
    options = {"participation": 0.6, "batch_size": 3, "runtime": Loop()}
    plain = simulate(PROBLEM, fedavg(0.05, 4), ROUNDS, **options)
    still = simulate(PROBLEM, fedala(0.05, 4, weight_lr=0), ROUNDS, **options)
    assert torch.equal(still.params, plain.params)


def test_methods_that_need_clients_at_the_anchor_refuse_it():
    with pytest.raises(ValueError, match="clients that all start from its global model"):
        replace(fedala(weights="uniform"), correction=ControlVariates())
