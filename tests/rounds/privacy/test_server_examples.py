"""Privacy of the examples that a server trains on: its own steps have noise, and are counted."""

from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import ExamplePrivacy
from fedlocal.slots.mixing import FLTrust
from tests.support.equal_weights import local_sgd
from tests.support.rounds.closed_form_epsilon import gaussian_epsilon

pytestmark = pytest.mark.extended

dp_accounting = pytest.importorskip("dp_accounting")

INPUTS, DELTA = 400, 1e-3


def examples(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    rng = torch.Generator().manual_seed(count)
    return torch.randn(count, INPUTS, generator=rng), torch.randn(count, 1, generator=rng)


def simulate(mixing: FLTrust, **options: Any) -> fedlocal.Result:
    model = nn.Linear(INPUTS, 1, bias=False)
    nn.init.zeros_(model.weight)
    given = {"privacy": ExamplePrivacy(noise=1.0, delta=DELTA), "rounds": 1, **options}
    clients = [examples(n) for n in (20, 40, 60)]
    return fedlocal.simulate(model, clients, local_sgd(1, 2), mixing=mixing, device="cpu", **given)


@dataclass(frozen=True)
class Shown(FLTrust):
    """The server's own change is the model's; `less` takes that of the first client away."""

    less: bool = False

    def rule(self, state, changes, info):
        return info.own - changes[0] * self.less, state


def test_the_server_pays_for_its_steps():
    """The root has fewest examples, and so the largest batches: 8 of 10, in each of 6 steps."""
    found = simulate(FLTrust(root=examples(10)), rounds=3, batch_size=8).privacy
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    step = dp_accounting.PoissonSampledDpEvent(0.8, dp_accounting.GaussianDpEvent(1.0))
    accountant.compose(step, 6)
    assert found["epsilon"] == pytest.approx(accountant.get_epsilon(DELTA), rel=1e-6)
    assert found["protected"] == "an example of a client or of the server"


def test_public_examples_of_the_server_cost_nothing_and_have_no_noise():
    rule = Shown(root=examples(10), public=True)
    private, plain = (simulate(rule, batch_size=None, **each) for each in ({}, {"privacy": None}))
    assert private.privacy["epsilon"] == pytest.approx(gaussian_epsilon(1.0, 2, DELTA), rel=1e-6)
    assert private.privacy["protected"] == "an example of a client"
    assert torch.equal(private.params, plain.params)


def test_an_example_of_the_server_moves_its_step_by_no_more_than_the_clip():
    """Two full-batch steps, over 10 examples; one of them is wild."""
    x, y = examples(10)
    privacy = ExamplePrivacy(clip=0.5, noise=0, delta=DELTA)
    wild = y.clone()
    wild[3] = 1e6
    options = {"privacy": privacy, "batch_size": None}
    one, other = (simulate(Shown(root=(x, t)), **options).params for t in (y, wild))
    assert 0 < (one - other).norm() <= 2 * 2 * 0.5 / 10 * (1 + 1e-5)


def test_the_noise_of_the_server_is_its_own():
    """Deviation z C / n in each step; with the noise of client 0 the difference would have none."""
    privacy = ExamplePrivacy(clip=1e-6, noise=1e6, delta=DELTA)
    for less, variance in ((False, 2), (True, 4)):
        rule = Shown(root=examples(20), less=less)
        moved = simulate(rule, privacy=privacy, batch_size=None).params
        assert moved.var().item() == pytest.approx(variance / 20**2, rel=0.25)
