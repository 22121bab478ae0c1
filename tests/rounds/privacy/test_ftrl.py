"""DP-FTRL: correlated noise for clients that take part in turn."""

from collections import defaultdict
from math import exp, sqrt
from statistics import NormalDist

import numpy as np
import pytest
import torch

from fedlocal import Markov, TreePrivacy
from fedlocal.rounds.privacy.client import EpochsOfCohorts
from fedlocal.slots import Round
from fedlocal.slots.mixing import TreeMean, private
from fedlocal.slots.sampling import RoundRobin, UniformSampling
from strategies import local_sgd
from tests.support.problems.least_squares import least_squares, simulate

dp_accounting = pytest.importorskip("dp_accounting")

PROBLEM = least_squares()


def noise_of_the_model(cohorts: EpochsOfCohorts, rounds: int, monkeypatch) -> np.ndarray:
    """The coefficients of all draws in the noise that the model has after each round, [T, D]."""
    draws = defaultdict[tuple[int, int], int](lambda: len(draws))

    def one_hot(like: torch.Tensor, seed: int, stream: int, round_index: int) -> torch.Tensor:
        return torch.eye(like.shape[1], dtype=like.dtype)[draws[stream, round_index]]

    monkeypatch.setattr(private, "draw_standard_normal", one_hot)
    mean = TreeMean(noise=1, expected=1, num_clients=cohorts.num_clients, epoch=cohorts.epoch)
    ones = torch.ones(1, dtype=torch.float64)
    rows = torch.zeros(1, 2 * rounds, dtype=torch.float64)
    infos = (Round(t, rows, ones, 1.0, ones[0], ones, ones, seed=0) for t in range(rounds))
    return torch.cumsum(torch.stack([mean.rule((), rows, info)[0] for info in infos]), 0).numpy()


@pytest.mark.parametrize(
    ("num_clients", "size", "rounds"),
    [(16, 2, 8), (16, 2, 21), (100, 1, 100), (5, 2, 9), (7, 3, 1)],
)
@pytest.mark.parametrize("other", ["", "Mine"])
def test_epsilon_is_exactly_that_of_the_noise_in_the_model(
    num_clients, size, rounds, other, monkeypatch
):
    """By the covariance of the noise and the delta of normal distributions, and no tree."""
    cohorts = EpochsOfCohorts(num_clients, size / num_clients, size, num_clients // size, other)
    draws = noise_of_the_model(cohorts, rounds, monkeypatch)
    # A change in round r is in the model from then on.
    sums = np.tril(np.ones((rounds, rounds)))
    distances = sums.T @ np.linalg.solve(draws @ draws.T, sums)
    turns = np.full((rounds, num_clients), bool(other), dtype=float)
    for t in range(rounds):
        turns[t, RoundRobin().cohort(num_clients, size / num_clients, 0, t)] = 1
    # A client chooses the directions of its changes, each of length 1.
    squared = np.einsum("tk,ts,sk->k", turns, abs(distances), turns).max()

    noise, normal = 60.0 if other else 2.0, NormalDist().cdf
    epsilon, far = cohorts.curve(noise, 1e-4)(rounds), sqrt(squared) / noise
    delta = normal(far / 2 - epsilon / far) - exp(epsilon) * normal(-far / 2 - epsilon / far)
    assert delta == pytest.approx(1e-4, rel=1e-6)


@pytest.mark.extended
def test_epsilon_is_below_the_bound_by_renyi_divergences():
    """The bound of the paper's appendix D; 100 rounds of one epoch with a noise of 2."""
    event = dp_accounting.SingleEpochTreeAggregationDpEvent(2.0, 100)
    relation = dp_accounting.NeighboringRelation.REPLACE_SPECIAL
    bound = dp_accounting.rdp.RdpAccountant(neighboring_relation=relation)
    epsilon = EpochsOfCohorts(1000, 0.01, 10, 100).curve(2.0, 1e-4)(100)
    assert 0.9 < epsilon / bound.compose(event).get_epsilon(1e-4) < 1


def test_the_noise_of_the_model_has_one_draw_for_each_binary_one():
    mean = TreeMean(clip=1, noise=1, expected=1, num_clients=16, epoch=8)
    rows = torch.zeros(1, 20_000, dtype=torch.float64)
    ones = torch.ones(1, dtype=torch.float64)
    total, variances = torch.zeros(20_000, dtype=torch.float64), []
    for t in range(16):
        info = Round(t, ones[:, None], ones, 1.0, ones[0], ones, ones, seed=3)
        total = total + mean.rule((), rows, info)[0]
        variances.append(total.var().item())
    first = [1, 1, 2, 1, 2, 2, 3, 1]
    # The second epoch begins with the noise of the first.
    assert variances == pytest.approx(first + [1 + each for each in first], rel=0.04)


def test_without_noise_it_is_the_method_in_turns():
    options = {"participation": 0.4, "sampling": None}
    private = simulate(
        PROBLEM, local_sgd(0.05, 4, weights="uniform"), 5, privacy=TreePrivacy(1e9, 0), **options
    )

    options["sampling"] = RoundRobin()
    plain = simulate(PROBLEM, local_sgd(0.05, 4, weights="uniform"), 5, **options)
    assert torch.equal(private.params, plain.params)


def test_clients_that_may_come_twice_are_refused():
    for options in ({"sampling": UniformSampling()}, {"availability": Markov()}):
        with pytest.raises(ValueError, match="privacy=client"):
            simulate(
                PROBLEM, local_sgd(0.05, 4), 2, participation=0.4, privacy=TreePrivacy(), **options
            )


def test_the_report():
    result = simulate(PROBLEM, local_sgd(0.05, 4), 4, participation=0.4, privacy=TreePrivacy())
    assert result.privacy["sampling"] == "2 clients in turn, each at most once in 2 rounds"
    spent = [row["epsilon"] for row in result.history]
    assert spent == sorted(spent) and spent[0] > 0
