import numpy as np
import pytest
import torch

from fedlocal.slots import Round
from strategies import fedavg, fedexp
from strategies.fedexp import Extrapolation, PreviousGlobalModel
from tests.support.problems.least_squares import (
    RUNTIMES,
    distance,
    identical_clients,
    least_squares,
    simulate,
)

PROBLEM = least_squares()


@pytest.mark.parametrize(
    ("rows", "eps", "factor"),
    [([[1, 0], [0, 1], [1, 1]], 1e-9, 1.0), ([[3, 0], [0, 3], [-3, 0]], 0.1, 4.0909)],
)
def test_three_clients_of_the_reference(rows, eps, factor):
    received, thirds = torch.tensor(rows, dtype=torch.float64), torch.full((3,), 1 / 3).double()
    info = Round(0, received, thirds, 1.0, torch.tensor(0.1), thirds, thirds)
    mixing, start = Extrapolation(eps=eps), torch.ones(1, 2, dtype=torch.float64)
    move, state = mixing.mix(PreviousGlobalModel(start[0]), start, received, torch.arange(3), info)
    assert distance(move[0], factor * np.mean(rows, axis=0)) < 5e-5
    assert distance(mixing.consensus(state, start + move), start[0] + move[0] / 2) < 1e-12


@pytest.mark.extended
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("weights", ["uniform", "examples"])
def test_follows_the_paper(runtime, weights):
    options = {"runtime": runtime, "participation": 0.6}
    result = simulate(PROBLEM, fedexp(0.05, 4, 0.01, weights=weights), 5, **options)
    sizes, x, factors = np.array(PROBLEM.sizes), PROBLEM.start, []
    last = x
    for record in result.ledger.records:
        p = sizes[record.clients] if weights == "examples" else np.ones(len(record.clients))
        p, changes = p / p.sum(), []
        for k in record.clients:
            y = x
            for _ in range(4):
                y = y - 0.05 * PROBLEM.gradients[k](y)
            changes.append(y - x)
        mean = p @ np.array(changes)
        squares = p @ np.sum(np.square(changes), axis=1)
        factors.append(max(1.0, squares / (2 * (mean @ mean + 0.01))))
        last, x = x, x + factors[-1] * mean
    assert distance(result.params, (last + x) / 2) < 1e-12
    assert max(factors) > 1


def test_equal_clients_make_it_fedavg():
    same = identical_clients()
    before, after = (simulate(same, fedavg(0.05, 4), rounds).params for rounds in (2, 3))
    assert distance(simulate(same, fedexp(0.05, 4), 3).params, (before + after) / 2) < 1e-12


def test_bad_values_are_refused():
    with pytest.raises(ValueError, match="eps must be positive, got 0; the paper tries"):
        fedexp(eps=0)
