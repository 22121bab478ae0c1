import numpy as np
import pytest

from fedlocal.slots.period import GeometricPeriod
from tests.oracles import scaffnew as oracle
from tests.support.equal_weights import scaffnew
from tests.support.problems.least_squares import distance, least_squares, simulate
from tests.support.strategies_in_conf import strategy_of

PROBLEM = least_squares()


@pytest.mark.extended
@pytest.mark.parametrize(("period", "weights"), [(4, "uniform"), (2.5, "examples")])
def test_follows_the_paper(period, weights):
    result = simulate(PROBLEM, scaffnew(0.05, period, seed=1, weights=weights), 8)
    periods = [row["period"] for row in result.history]
    assert len(set(periods)) > 2
    coins = [step == steps - 1 for steps in periods for step in range(steps)]
    shares = PROBLEM.uniform if weights == "uniform" else PROBLEM.by_examples
    x, h = oracle.scaffnew(PROBLEM.gradients, PROBLEM.start, 0.05, 1 / period, coins, shares)
    assert distance(result.params, x[0]) < 1e-12
    drift, local, step_sum, _ = result.client_states.correction
    assert distance(drift + (result.params - local) / step_sum[:, None], h) < 1e-12


def test_with_probability_one_it_is_gradient_descent():
    x = PROBLEM.start
    for _ in range(8):
        x = x - 0.05 * np.mean([gradient(x) for gradient in PROBLEM.gradients], 0)
    assert distance(simulate(PROBLEM, scaffnew(0.05, 1), 8).params, x) < 1e-12


@pytest.mark.extended
def test_reaches_the_minimum_of_unequal_quadratics():
    problem = least_squares((6, 9, 8), dim=3, spread=3.0)
    x = simulate(problem, scaffnew(0.1, 5), 120).params.numpy()
    gradients = np.array([gradient(x) for gradient in problem.gradients])
    assert np.abs(gradients.mean(0)).max() < 1e-12 < 1 < np.abs(gradients).max()


def test_the_coin_is_common_and_has_its_probability():
    steps = np.array([GeometricPeriod(5).steps((), t, np.ones(2)) for t in range(4000)])
    assert (steps[:, 0] == steps[:, 1]).all()
    assert steps.mean() == pytest.approx(5, abs=0.25)
    assert (steps == 1).mean() == pytest.approx(0.2, abs=0.02)


def test_the_command_line_gives_mean_and_seed():
    assert strategy_of("scaffnew", "seed=4").period == GeometricPeriod(3, 4)


def test_a_probability_in_place_of_the_period_is_refused():
    with pytest.raises(ValueError, match=r"got 0\.1; it is 1 / the probability"):
        scaffnew(period=0.1)
