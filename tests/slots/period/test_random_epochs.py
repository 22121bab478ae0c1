"""`Epochs(max_epochs=)`: each client draws its number of local epochs in every round."""

from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from fedlocal.rounds.cohorts.cohort import plan_local_steps
from fedlocal.rounds.privacy.example import build_dp_sgd_accounting_inputs
from fedlocal.slots.period import Epochs, Quorum
from strategies import fedavg
from tests.support.problems.least_squares import distance, repeated_rows, simulate
from tests.support.problems.pictures import SIZES, simulation

RANDOM = Epochs(2, max_epochs=4)
EVERYONE = np.arange(len(SIZES))


def drawn_steps(period, rounds, clients=EVERYONE, seed=0):
    sim = replace(simulation(fedavg(0.1, period)), batch_size=1, seed=seed)
    return np.array([plan_local_steps(sim, (), t, clients) for t in range(rounds)])


def test_epochs_are_uniform_and_independent_between_clients_and_rounds():
    epochs = drawn_steps(RANDOM, 900) / SIZES
    assert {*epochs.ravel()} == {2, 3, 4}
    for first, second in ((epochs[:, 0], epochs[:, 1]), (epochs[::2, 0], epochs[1::2, 0])):
        pairs = np.bincount((3 * first + second - 8).astype(int), minlength=9)
        assert stats.chisquare(pairs).pvalue > 0.01


def test_the_draws_depend_on_the_seed_and_not_on_the_cohort_or_a_wrapper():
    steps = drawn_steps(RANDOM, 9)
    np.testing.assert_array_equal(drawn_steps(RANDOM, 9, EVERYONE[1:]), steps[:, 1:])
    np.testing.assert_array_equal(drawn_steps(Quorum(RANDOM), 9), steps)
    assert (drawn_steps(RANDOM, 9, seed=1) != steps).any()


@pytest.mark.extended
def test_a_run_takes_the_drawn_steps():
    problem = repeated_rows()
    result = simulate(problem, fedavg(0.01, RANDOM), 4, batch_size=1)
    steps = np.array([record.steps for record in result.ledger.records])
    assert {*(steps / problem.sizes).ravel()} == {2, 3, 4}
    x = problem.start
    for counts in steps:
        ends = np.tile(x, (len(counts), 1))
        for y, gradient, count in zip(ends, problem.gradients, counts, strict=True):
            for _ in range(count):
                y -= 0.01 * gradient(y)
        x = problem.by_examples @ ends
    assert distance(result.params, x) < 1e-12


def test_privacy_accounting_assumes_the_most_epochs():
    sim = replace(simulation(fedavg(0.1, RANDOM)), batch_size=1)
    np.testing.assert_array_equal(
        build_dp_sgd_accounting_inputs(sim).taken.count_after(3), 3 * 4 * np.array(SIZES)
    )


@pytest.mark.parametrize(
    ("epochs", "most", "message"),
    [
        (3, 2, "max_epochs must be a whole number >= 3, got 2; clients draw"),
        (1, 2.5, "max_epochs must be a whole number >= 1, got 2.5"),
        (0.5, 2, "^epochs must be a whole number >= 1, got 0.5"),
    ],
)
def test_refusals(epochs, most, message):
    with pytest.raises(ValueError, match=message):
        Epochs(epochs, max_epochs=most)
