"""A sampling of one's own has the price of clients that are known to take part in every round."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import ClientPrivacy, ExamplePrivacy, TreePrivacy
from fedlocal.slots.sampling import PoissonSampling, RoundRobin, Sampling, UniformSampling
from strategies import local_sgd
from tests.support.rounds.closed_form_epsilon import gaussian_epsilon

pytestmark = pytest.mark.extended

dp_accounting = pytest.importorskip("dp_accounting")

K, ROUNDS, DELTA = 20, 8, 1e-3


@dataclass(frozen=True)
class WithOurSite(PoissonSampling):
    """Poisson, but client 0 always takes part."""

    def cohort(self, num_clients, participation, seed, round_index):
        drawn = super().cohort(num_clients, participation, seed, round_index)
        return np.union1d(drawn, [0])


@dataclass(frozen=True)
class Chosen(UniformSampling):
    """The same clients in every round, by the method that this class does not inherit."""

    def choose(self, state, candidates):
        return np.arange(4)


@dataclass(frozen=True)
class Selected(PoissonSampling):
    def select(self, state, num_clients, participation, seed, round_index):
        return np.arange(4)


@dataclass(frozen=True)
class Named(PoissonSampling):
    """Ours by another name."""

    bound: int | None = 15


def privacy_of(sampling: Sampling, privacy: Any, **options: Any) -> dict[str, Any]:
    rng = torch.Generator().manual_seed(0)
    clients = [(torch.randn(8, 2, generator=rng), torch.randn(8, 1, generator=rng))] * K
    given = {"participation": 0.2, "batch_size": 2, "rounds": ROUNDS, "device": "cpu", **options}
    method = local_sgd(lr=0.1, period=2)
    model = nn.Linear(2, 1)
    result = fedlocal.simulate(model, clients, method, sampling=sampling, privacy=privacy, **given)
    assert result.history[-1]["epsilon"] == result.privacy["epsilon"]
    return result.privacy


@pytest.mark.parametrize("sampling", [WithOurSite(), Chosen(), Selected()])
def test_clients_are_not_hidden_by_a_sampling_that_draws_otherwise(sampling):
    found = privacy_of(sampling, ClientPrivacy(noise=1.0, delta=DELTA))
    assert found["epsilon"] == pytest.approx(gaussian_epsilon(1.0, ROUNDS, DELTA), rel=1e-6)
    assert (
        found["sampling"]
        == f"{type(sampling).__name__}, with public cohorts (no amplification by sampling)"
    )


@pytest.mark.parametrize("sampling", [WithOurSite(), Chosen(), Selected()])
def test_the_examples_of_a_client_in_every_round_pay_for_all_of_its_steps(sampling):
    found = privacy_of(sampling, ExamplePrivacy(noise=1.0, delta=DELTA))
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    step = dp_accounting.PoissonSampledDpEvent(2 / 8, dp_accounting.GaussianDpEvent(1.0))
    accountant.compose(step, 2 * ROUNDS)
    assert found["epsilon"] == pytest.approx(accountant.get_epsilon(DELTA), rel=1e-6)


def test_a_sampling_that_draws_as_ours_hides_clients_as_ours():
    privacy = ClientPrivacy(noise=1.0, delta=DELTA)
    named, ours = (privacy_of(one, privacy) for one in (Named(), PoissonSampling(bound=15)))
    assert named["epsilon"] == ours["epsilon"] < gaussian_epsilon(1.0, ROUNDS, DELTA) / 3


@dataclass(frozen=True)
class NoTurns(RoundRobin):
    def choose(self, state, candidates):
        return np.arange(4)


def test_without_turns_a_client_is_in_all_rounds_of_the_sums_of_a_tree():
    """The noisy sums that 4 rounds complete have 1, 2, 1 and 4 of its changes."""
    found = privacy_of(NoTurns(), TreePrivacy(noise=6.0, delta=DELTA), rounds=4)
    right = gaussian_epsilon(6.0, 1 + 4 + 1 + 16, DELTA)
    assert found["epsilon"] == pytest.approx(right, rel=1e-6)
    assert "NoTurns" in found["sampling"]
