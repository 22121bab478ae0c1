"""Runs with robust rules: one client of seven lies, too few answer, other messages than models."""

import warnings
from dataclasses import dataclass, replace
from functools import cache

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import DropOut, Evaluate, SignFlip
from fedlocal.slots.compress import ErrorFeedback, RandomK, TopK
from fedlocal.slots.mixing import (
    Bulyan,
    CenteredClipping,
    FLTrust,
    GeometricMedian,
    Krum,
    Median,
    MultiKrum,
    NormBound,
    TrimmedMean,
    WeightedMean,
)
from fedlocal.slots.period import AdaComm, Epochs
from fedlocal.slots.sampling import UniformSampling
from strategies import adacomm, feddyn, local_sgd, mime, scaffold
from tests.support.problems.least_squares import (
    identical_clients,
    least_squares,
    mean_output,
    simulate,
)

pytestmark = pytest.mark.extended

WANTED = torch.tensor([[1.0, -2.0, 3.0]])
RULES = [
    Median(),
    TrimmedMean(1),
    GeometricMedian(),
    Krum(1),
    MultiKrum(1),
    Bulyan(1),
    CenteredClipping(),
    NormBound(),
]
METHODS = {
    "local_sgd": local_sgd(0.05, 5),
    "scaffold": scaffold(0.05, 5),
    "scaffold I": scaffold(0.05, 5, option="I"),
    "feddyn": feddyn(0.05, 5),
    "mime": mime(0.05, 5),
}


def seven_clients():
    """The targets of the last are 200 times as large and have the other sign."""
    rng = torch.Generator().manual_seed(0)
    for factor in (1, 1, 1, 1, 1, 1, -200):
        x = torch.randn(64, 3, generator=rng)
        yield x, factor * (x @ WANTED.T + 0.01 * torch.randn(64, 1, generator=rng))


def missed(strategy, mixing, rounds):
    """The distance of the model to that of the honest clients."""
    model = nn.Linear(3, 1, bias=False)
    nn.init.zeros_(model.weight)
    # Its trials are the same in every run: tests/support/shortcuts/tried_once.py.
    model.tried_once = True
    result = fedlocal.simulate(
        model, list(seven_clients()), strategy, rounds, loss=nn.MSELoss(), mixing=mixing,
        evaluate=Evaluate(every=rounds), progress=False, device="cpu",
    )  # fmt: skip
    return float((result.model.weight.detach() - WANTED).norm())


@pytest.mark.parametrize("method", METHODS)
def test_one_liar_does_not_reach_the_model_by_any_way(method):
    # Mime's momentum changes once in a round, so it takes longer to settle.
    assert missed(METHODS[method], Median(), 60 if method == "mime" else 30) < 0.5
    assert missed(METHODS[method], None, 15) > 50


def test_a_round_with_too_few_clients_changes_nothing(caplog):
    """Krum needs five for f=1."""
    problem = least_squares()
    silent = DropOut(outages=[[0, 1, 2]])
    options = {"mixing": Krum(1), "faults": silent}
    before, after = (simulate(problem, scaffold(0.05, 3), rounds, **options) for rounds in (1, 2))
    assert [row["answered"] for row in after.history] == [5, 0]
    assert torch.equal(before.params, after.params)
    own, same = (result.client_states.correction.own for result in (before, after))
    assert torch.equal(own, same)
    assert "round 2 changes nothing: the updates of 4 clients are too few" in caplog.text


def test_more_liars_than_the_rule_can_stand_are_refused():
    def refused(said, **options):
        with pytest.raises(ValueError, match=said):
            simulate(least_squares(), local_sgd(), 1, **options)

    refused("Krum tolerates 1 Byzantine clients of 5 in a round, and f=2 is more", mixing=Krum(2))
    grouped = Median(2, before=("bucketing",))
    refused("Median after Bucketing tolerates 1 Byzantine clients of 5", mixing=grouped)
    refused("Median tolerates 0 Byzantine clients of 2", mixing=Median(1), participation=0.4)
    three = SignFlip(clients=[0, 1, 2])
    refused("Median tolerates 2 .* and the attack has 3", mixing=Median(), attack=three)


def test_an_unsafe_number_of_clients_warns():
    def warned(said, **options):
        with pytest.warns(UserWarning, match=said):
            simulate(least_squares(), local_sgd(), 1, **options)

    warned("tolerates 0 Byzantine clients of 2 .* may decide", mixing=Krum(), participation=0.4)
    two = SignFlip(clients=[0, 1])
    warned("has 2 .* Median is configured with f=1; it tolerates 2", mixing=Median(1), attack=two)


class Normalised(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))


def train_normalised(rule):
    """Return the normalization layer. Inputs of the liar are a thousand times as large."""
    clients = [(x * (1 if k < 6 else 1000), y) for k, (x, y) in enumerate(seven_clients())]
    torch.manual_seed(0)
    given = Normalised(), clients, local_sgd(0.01, 2), 3
    options = {"loss": nn.MSELoss(), "progress": False, "device": "cpu"}
    return fedlocal.simulate(*given, mixing=rule, **options).model[1]


@cache
def measure_plain_variance():
    return train_normalised(None).running_var.max()


@pytest.mark.parametrize(
    "rule", [*RULES, FLTrust(root=next(seven_clients()))], ids=lambda rule: type(rule).__name__
)
def test_running_statistics_are_medians(rule):
    norm = train_normalised(rule)
    assert norm.num_batches_tracked == 6
    assert 0 < norm.running_var.min() and norm.running_var.max() < 10
    assert measure_plain_variance() > 1000


@pytest.mark.parametrize("runtime", [pytest.param("loop", marks=pytest.mark.slow), "vmapped"])
def test_a_rule_that_drops_nobody_is_the_mean(runtime):
    problem = least_squares()
    expected = simulate(problem, local_sgd(0.05, 3, weights="uniform"), 4, runtime=runtime).params
    for rule in (TrimmedMean(0), Bulyan(0), CenteredClipping(tau=1e9), NormBound(norm=1e9)):
        found = simulate(problem, local_sgd(0.05, 3), 4, runtime=runtime, mixing=rule).params
        np.testing.assert_allclose(found, expected, atol=1e-12)


@dataclass(frozen=True)
class OldMedian(WeightedMean):
    """A median as a `mix`, which bounds the model alone."""

    def mix(self, state, anchor, received, clients, info):
        return received.median(dim=0).values.unsqueeze(0), state


def test_a_median_that_only_mixes_warns_beside_a_control_variate():
    with pytest.warns(
        UserWarning, match=r"one Byzantine client still decides .* define `rule`"
    ) as said:
        simulate(least_squares(), replace(scaffold(0.05, 3), mixing=OldMedian()), 1)
    assert "\n" not in str(said[0].message)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        simulate(least_squares(), replace(local_sgd(0.05, 3), mixing=OldMedian()), 1)


@dataclass(frozen=True)
class HighestLoss(UniformSampling):
    def observe(self, state, attendance):
        return state


def test_what_reads_single_reports_is_refused():
    for strategy in (adacomm(), replace(local_sgd(), sampling=HighestLoss())):
        with pytest.raises(ValueError, match="needs: what a single client reports, such as its"):
            strategy.beside(Median(), None)
    # Its loss is measured by the run.
    local_sgd(period=AdaComm(5, loss="train_loss")).beside(Median(), None)


@pytest.mark.parametrize(
    ("uplink", "sent"), [(TopK(0.25), 29), (ErrorFeedback(RandomK(0.4)), 43), (TopK(0.5), None)]
)
def test_ranks_of_coordinates_that_are_not_sent_are_refused(uplink, sent):
    strategy = replace(local_sgd(0.05, 3), uplink=uplink)
    for rule in (Median(), TrimmedMean(1)):
        if sent is None:
            simulate(least_squares(), strategy, 1, mixing=rule)
            continue
        with pytest.raises(
            ValueError, match=f"only {sent} % of them are nonzero, so the result is 0"
        ):
            simulate(least_squares(), strategy, 1, mixing=rule)
    simulate(least_squares(), strategy, 1, mixing=Krum(1))


def test_the_server_trains_as_a_client_does():
    """All clients and the server hold the same examples: it is local SGD, whatever a liar sends."""
    problem = identical_clients(5)
    strategy = local_sgd(0.05, 3, momentum=0.5, buffers="reset")
    plain = simulate(problem, strategy, 4).params
    rule = FLTrust(root=problem.clients[0])
    for runtime in ("loop", "vmapped"):
        for attack in (None, SignFlip(clients=[1])):
            options = {"runtime": runtime, "mixing": rule, "attack": attack}
            found = simulate(problem, strategy, 4, **options).params
            np.testing.assert_allclose(found, plain, atol=1e-12)


def test_examples_of_the_server_leave_the_validation_set():
    (x, y), *clients = least_squares((30, 6, 9, 7)).clients
    options = {"loss": nn.MSELoss(), "mixing": FLTrust(root_examples=20), "progress": False}

    def ran(count):
        given = clients, local_sgd(0.05, 3), 2
        validation = None if count is None else (x[:count], y[:count])
        model = nn.Linear(7, 1, dtype=torch.float64)
        return fedlocal.simulate(model, *given, validation=validation, **options)

    assert ran(30).history[-1]["validation_loss"] > 0
    assert "validation_loss" not in ran(20).history[-1]
    for count, found in ((19, 19), (None, 0)):
        with pytest.raises(ValueError, match=f"validation set, which has {found}; give dataset"):
            ran(count)


@pytest.mark.parametrize("rule", [Median(), TrimmedMean(1), Krum(1)], ids=str)
def test_a_control_variate_is_a_gradient_where_clients_take_unequal_steps(rule):
    """All clients have the same gradient everywhere, and take 1 to 13 steps along it."""
    gradient = torch.tensor([1.0, -2.0, 3.0], dtype=torch.float64)
    clients = [(gradient.expand(n, 3), gradient.new_zeros(n, 1)) for n in (1, 4, 6, 7, 13)]
    strategy = scaffold(0.1, Epochs(1))
    result = fedlocal.simulate(
        nn.Linear(3, 1, bias=False, dtype=torch.float64), clients, strategy, 3, batch_size=1,
        loss=mean_output, mixing=rule, progress=False, device="cpu",
    )  # fmt: skip
    torch.testing.assert_close(result.server_state.correction.mean, gradient)
