"""Attacked runs: the same in every runtime and after a resume, with metrics of honest clients."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.nn.utils import parameters_to_vector

import fedlocal
from fedlocal import ALIE, DropOut, Gaussian, LabelFlip, Loop, Mimic, MinMax, SignFlip, Vmapped
from fedlocal.rounds.extensions.attack import ByzantineAttack
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.synchronous import plan_round
from fedlocal.runs.checkpoints.checkpoint import from_plain, to_plain
from fedlocal.slots.compress import QSGD, TopK
from strategies import choco_sgd, cooperative_sgd, d_psgd, sgp
from tests.support.equal_weights import local_sgd, overlap_local_sgd, scaffold
from tests.support.problems.ragged import ragged_clients, small_model
from tests.support.rounds.attacked_runs import (
    LOCAL_SGD,
    simulation,
)
from tests.support.runs import advanced, final, largest_difference

pytestmark = pytest.mark.extended

ATTACKS = [
    SignFlip((1, 3), from_round=1),
    Gaussian((1, 3), std=0.1),
    ALIE((1, 3)),
    Mimic((1, 3), warmup=2),
    MinMax((1, 3)),
    LabelFlip((1, 3), from_round=1),
]


@pytest.mark.parametrize("attack", ATTACKS, ids=lambda attack: type(attack).__name__)
def test_runtimes_and_a_resume(attack):
    sim = simulation(attack)
    end = final(sim)
    assert largest_difference(end, final(simulation(None))) > 1e-4
    for other in (Loop(), Vmapped(2)):
        assert largest_difference(end, final(simulation(attack, other))) < 1e-12
    stored = from_plain(to_plain(advanced(sim, init_run_state(sim), 2)))
    assert largest_difference(end, advanced(sim, stored, 2)) == 0


@pytest.mark.parametrize("method", [choco_sgd, cooperative_sgd, d_psgd, overlap_local_sgd, sgp])
def test_the_evaluated_model_is_the_mean_of_the_honest_clients(method):
    clients = ragged_clients()
    given = dict(rounds=2, batch_size=6, seed=3, device="cpu", dtype=torch.float64)
    result = fedlocal.simulate(
        small_model(), clients, method(0.2), **given, attack=LabelFlip((0, 1), from_round=1)
    )
    models = [
        parameters_to_vector(result.client_model(k).parameters()) for k in range(len(clients))
    ]
    torch.testing.assert_close(result.params, torch.stack(models[2:]).mean(0))


def reading(attack):
    """The same attack, in a class that may read what its clients have trained."""

    class Reads(type(attack)):
        def forge(self, state, known):
            assert known.own.isfinite().all()
            return super().forge(state, known)

    return Reads(**vars(attack))


# Momentum and control variates stay with the clients, which may be alone in a later round.
RESTING = {
    "plain": (LOCAL_SGD, {1, 3}),
    "compressed": (replace(LOCAL_SGD, uplink=QSGD(4)), {1, 3}),
    "momentum": (local_sgd(0.2, 3, momentum=0.9), set()),
    "scaffold": (scaffold(0.2, 3), set()),
}


@pytest.mark.each_value(keep=["Gaussian-plain", "ALIE-plain", "Mimic-plain", "MinMax-plain"])
@pytest.mark.parametrize(("strategy", "resting"), RESTING.values(), ids=RESTING)
@pytest.mark.parametrize(
    "attack", [Gaussian((1, 3)), *ATTACKS[2:5]], ids=lambda attack: type(attack).__name__
)
def test_attackers_rest_where_nobody_reads_what_they_train(attack, strategy, resting):
    at_work, everyone = (simulation(one, strategy=strategy) for one in (attack, reading(attack)))
    state = init_run_state(at_work)
    plan = plan_round(at_work, state)
    members = at_work.find(ByzantineAttack).train(at_work, state, plan).members
    assert set(plan.members) - set(members) == resting & set(plan.members)
    ends = final(at_work), final(everyone)
    assert largest_difference(*ends) == 0
    assert ends[0].uplink_bytes == ends[1].uplink_bytes


def test_an_attacker_sends_what_the_uplink_can_carry():
    strategy = replace(LOCAL_SGD, uplink=TopK(0.1))
    sim = simulation(SignFlip((1,), scale=2), strategy=strategy, participation=1)
    honest, attacked = (
        advanced(one, init_run_state(one), 1).server.anchor[0] - one.start
        for one in (simulation(None, strategy=strategy, participation=1), sim)
    )
    # The five sent updates are mixed alike; of client 1's three times as much is missing.
    change = (honest - attacked) / 3
    assert 0 < int(change.count_nonzero()) <= round(0.1 * len(change))


def test_losses_are_those_of_honest_clients():
    clients = ragged_clients()
    # The attacker's examples are all of one class, so that its loss is another one.
    clients[0] = (clients[0][0], torch.zeros_like(clients[0][1]))
    options = {"strategy": local_sgd(1e-9, 1), "rounds": 1, "batch_size": None, "device": "cpu"}
    everyone, honest = (
        fedlocal.simulate(small_model(), given, **options, attack=attack).history[0]
        for given, attack in ((clients, SignFlip((0,))), (clients[1:], None))
    )
    for column in ("train_loss", "local_loss"):
        assert np.isclose(everyone[column], honest[column], rtol=1e-5), column


def test_a_round_without_honest_updates_has_no_value_of_them():
    gone = DropOut(outages=[[k, 1] for k in (0, 2, 3, 4)])
    first, last = fedlocal.simulate(
        small_model(), ragged_clients(), LOCAL_SGD, 2, attack=SignFlip((1,)), faults=gone,
        diagnostics=True,
    ).history  # fmt: skip
    for column in ("local_loss", "drift_norm", "update_cosine"):
        assert np.isfinite(first[column]) and last[column] is None
