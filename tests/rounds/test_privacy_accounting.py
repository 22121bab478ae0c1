"""The published numbers of each assumption about the cohorts: K=1000, 50 in a round, delta=1e-4."""

import pytest

from fedlocal.rounds.privacy_accounting import (
    Account,
    FixedSizeCohorts,
    KnownCohorts,
    PoissonCohorts,
    calibrate_noise,
)
from tests.support.rounds.closed_form_epsilon import gaussian_epsilon

pytest.importorskip("dp_accounting")

DELTA = 1e-4
POISSON = PoissonCohorts(1000, 0.05)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("cohorts", "noise", "rounds", "epsilon"),
    [
        (POISSON, 1.0, 100, 2.870),
        (POISSON, 2.0, 100, 0.903),
        (PoissonCohorts(1000, 0.05, bound=70), 1.0, 100, 3.940),
        # Replacing a client moves the sum by 2 C. With C it would read 5.70 and 2.16.
        (FixedSizeCohorts(1000, 0.05, size=50), 1.0, 100, 31.96),
        (FixedSizeCohorts(1000, 0.05, size=50), 2.0, 100, 5.699),
        (KnownCohorts(1000, 0.05, 50, "RoundRobin"), 1.0, 100, 86.34),
        (KnownCohorts(1000, 0.05, 50, "RoundRobin"), 2.0, 100, 30.35),
    ],
)
def test_epsilon_is_that_of_the_table(cohorts, noise, rounds, epsilon):
    assert Account(cohorts, noise, DELTA).epsilon(rounds) == pytest.approx(epsilon, rel=2e-4)


def test_one_release_to_everybody():
    assert Account(PoissonCohorts(50, 1.0), 1.0, 1e-5).epsilon(1) == pytest.approx(4.377, rel=1e-3)
    replaced = Account(FixedSizeCohorts(50, 1.0, size=50), 1.0, 1e-5)
    assert replaced.epsilon(1) == pytest.approx(9.997, rel=1e-4)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("cohorts", "moved"),
    [
        (FixedSizeCohorts(10, 0.9, size=9), 2),
        # A client that joins takes the place of another one.
        (PoissonCohorts(10, 0.99, bound=9), 2),
    ],
)
def test_a_sampling_costs_no_more_than_none(cohorts, moved):
    """One client moves every sum by so many clips, if all take part in all rounds."""
    for noise in (0.3, 1.0):
        unsampled = gaussian_epsilon(noise, 20, DELTA, moved)
        assert Account(cohorts, noise, DELTA).epsilon(20) <= unsampled * (1 + 1e-9)


def test_hardly_any_noise_costs_the_price_without_sampling():
    found = Account(PoissonCohorts(10, 0.9), 0.002, DELTA).epsilon(3)
    assert found == pytest.approx(gaussian_epsilon(0.002, 3, DELTA), rel=1e-5)


@pytest.mark.extended
def test_the_account_grows_with_the_rounds_and_agrees_with_the_accountant():
    from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, pld

    accountant = pld.PLDAccountant(value_discretization_interval=1e-3)
    accountant.compose(PoissonSampledDpEvent(0.05, GaussianDpEvent(1.0)), 37)
    account = Account(POISSON, 1.0, DELTA)
    assert account.epsilon(0) == 0
    assert account.epsilon(37) == pytest.approx(accountant.get_epsilon(DELTA), rel=1e-6)
    assert account.epsilon(37) < account.epsilon(38)


@pytest.mark.extended
def test_rounds_within_a_budget():
    account = Account(POISSON, 1.0, DELTA)
    rounds = account.rounds_within(2.0, most=1000)
    assert account.epsilon(rounds) <= 2.0 < account.epsilon(rounds + 1)
    assert account.rounds_within(2.0, most=10) == 10
    assert account.rounds_within(0.1, most=10) == 0


@pytest.mark.extended
def test_noise_for_an_epsilon():
    noise = calibrate_noise(8.0, POISSON, DELTA, 100)
    assert noise == pytest.approx(0.6435, abs=1.1e-4)
    assert Account(POISSON, noise, DELTA).epsilon(100) <= 8
    with pytest.raises(ValueError, match="would need less noise than"):
        calibrate_noise(1e7, POISSON, DELTA, 100)
    with pytest.raises(ValueError, match="no usable noise level reaches this epsilon"):
        calibrate_noise(1e-9, POISSON, DELTA, 100)


def test_without_noise_there_is_no_epsilon():
    assert Account(POISSON, 0.0, DELTA).epsilon(5) is None


@pytest.mark.parametrize("bound", [None, 12])
def test_hardly_any_noise_has_an_epsilon(bound):
    cohorts = PoissonCohorts(40, 0.25, bound)
    found = [Account(cohorts, noise, 1e-3).epsilon(3) for noise in (0.01, 0.003, 0.0029, 1e-4)]
    assert found == sorted(found)
    assert found[-1] < float("inf")
