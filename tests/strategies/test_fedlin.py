from dataclasses import replace

import numpy as np
import pytest

from fedlocal.rounds.messages.packing import OVERHEAD
from strategies import fedavg, fedlin
from tests.support.problems.least_squares import (
    RUNTIMES,
    Problem,
    distance,
    least_squares,
    simulate,
)

PROBLEM = least_squares()
K, SIZE = len(PROBLEM.sizes), len(PROBLEM.start)


def test_two_clients_of_the_reference():
    # (w - a)^2 / 2 with a = 0 and 4.
    one, ends = np.ones((1, 1)), np.array([0.0, 4.0])
    toy = Problem((one, one), tuple(ends.reshape(2, 1, 1)), np.ones(1), (1, 1), ())
    assert distance(simulate(toy, fedlin(0.1, 2), 1).params, [1.19]) < 1e-12


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("weights", ["uniform", "examples"])
def test_follows_the_paper(runtime, weights):
    options = {"runtime": runtime, "participation": 0.6}
    result = simulate(PROBLEM, fedlin(0.05, 4, weights), 5, **options)
    sizes, x = np.array(PROBLEM.sizes), PROBLEM.start
    for record in result.ledger.records:
        p = sizes[record.clients] if weights == "examples" else np.ones(len(record.clients))
        own = [PROBLEM.gradients[k] for k in record.clients]
        p, models = p / p.sum(), []
        mean = p @ np.array([gradient(x) for gradient in own])
        for gradient in own:
            y = x
            for _ in range(4):
                y = y - 0.05 * (gradient(y) - gradient(x) + mean)
            models.append(y)
        x = p @ np.array(models)
    assert distance(result.params, x) < 1e-12
    assert result.client_states.correction == ()


def test_a_single_step_is_gradient_descent():
    x = PROBLEM.start
    for _ in range(4):
        x = x - 0.05 * PROBLEM.by_examples @ np.array([g(x) for g in PROBLEM.gradients])
    assert distance(simulate(PROBLEM, fedlin(0.05, 1), 4).params, x) < 1e-12


@pytest.mark.extended
def test_it_stays_at_the_optimum_where_fedavg_leaves_it():
    a, b = np.concatenate(PROBLEM.features), np.concatenate(PROBLEM.targets)[:, 0]
    there = replace(PROBLEM, start=np.linalg.lstsq(a, b, rcond=None)[0])
    ours, theirs = (simulate(there, one(0.05, 10), 3).params for one in (fedlin, fedavg))
    assert distance(ours, there.start) < 1e-12
    assert distance(theirs, there.start) > 1e-2


def test_bytes_of_both_exchanges():
    model = 8 * SIZE
    ledger = simulate(PROBLEM, fedlin(0.05, 2), 1).ledger
    # Gradient, then change; the model, then the model and the mean gradient.
    assert ledger.uplink_bytes == K * 2 * (model + OVERHEAD)
    assert ledger.downlink_bytes == K * (model + OVERHEAD + 2 * model + OVERHEAD)
