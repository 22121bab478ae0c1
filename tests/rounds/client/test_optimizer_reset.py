"""Optimizer buffers that every round resets are stored only in small simulations."""

import json
import pickle
from dataclasses import dataclass, replace

import numpy as np
import pytest
import torch
from flwr.app import RecordDict

import fedlocal
import strategies
from fedlocal import ALIE, RoundPlan
from fedlocal.flower.node.node import Node
from fedlocal.flower.node.store import RecordStore, load_records
from fedlocal.flower.protocol.records import Delivery
from fedlocal.migrations.deployment import read_earlier_node_states
from fedlocal.rounds.client.client import init_client
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.simulation import init_run_state
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint
from fedlocal.slots.inner import AdamW, Momentum
from fedlocal.vectors.trees import leaves, repeat, tree_map
from tests.support.large_cohorts import as_if_large
from tests.support.problems import ragged
from tests.support.runs import advanced, final


@dataclass(frozen=True)
class Halved(Momentum):
    """It reads the buffers of the round before, although its setting says "reset"."""

    def begin(self, state, control):
        return tree_map(lambda t: t / 2, state)


def simulate(inner, **given):
    strategy = replace(strategies.fedavg(period=2), inner=inner)
    return fedlocal.simulate(ragged.small_model(), ragged.ragged_clients(), strategy, 2, **given)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("inner", "personal", "stored"),
    [
        (Momentum(0.1, "reset"), (), 0),
        (AdamW(0.1, "reset"), (), 0),
        # The last layer alone, without its momentum.
        (Momentum(0.1, "reset"), ["2"], 21),
        (Momentum(0.1, "keep"), (), 57),
        (Halved(0.1, "reset"), (), 57),
    ],
)
def test_numbers_of_a_client_in_a_large_checkpoint(inner, personal, stored, tmp_path):
    with as_if_large():
        simulate(inner, personal=personal, resume=tmp_path)
    table = load_checkpoint(tmp_path / "checkpoint", torch.device("cpu")).progress.state.clients
    assert sum(tensor.numel() for tensor in leaves(table.everyone())) == len(ragged.SIZES) * stored


@pytest.mark.extended
@pytest.mark.parametrize("runtime", ["loop", "vmapped"])
@pytest.mark.parametrize("kind", [Momentum, AdamW])
def test_a_result_its_pickle_and_a_callback_have_the_values(kind, runtime, caplog):
    seen = []

    class Watch(fedlocal.Callback):
        def on_round(self, run):
            seen.append(run.result.client_states)

    given = {"personal": ["2"], "runtime": runtime}
    result = simulate(kind(0.1, "reset"), callbacks=[Watch()], **given)
    # In its first round an optimizer that keeps its buffers also starts from zero.
    kept = simulate(kind(0.1, "keep"), callbacks=[Watch()], **given).client_states
    first, last, first_kept, _ = seen
    pickled = pickle.loads(pickle.dumps(result)).client_states
    for ours, right in [(first, first_kept), (result.client_states, last), (pickled, last)]:
        for one, other in zip(leaves(ours), leaves(right), strict=True):
            assert one.any() and torch.equal(one, other)
    assert not torch.equal(last.inner[0], kept.inner[0]) and "is zero" not in caplog.text


@pytest.mark.parametrize(("limit", "is_stored"), [(5 * 57, True), (5 * 57 - 1, False)])
def test_the_limit_counts_shared_and_personal_parameters(limit, is_stored, monkeypatch):
    monkeypatch.setattr("fedlocal.vectors.running_sums.MAX_STACK_ELEMENTS", limit)
    states = simulate(Momentum(0.1, "reset"), personal=["2"]).client_states
    assert states.inner.velocity.any() == is_stored


def test_a_byzantine_client_has_its_values():
    inner, attack = Momentum(0.1, "reset"), ALIE(clients=[0])
    assert simulate(inner, attack=attack).client_states.inner.velocity[0].any()


@pytest.mark.extended
def test_a_checkpoint_without_them_resumes(tmp_path, monkeypatch, caplog):
    strategy = strategies.scaffold(0.1, 2, momentum=0.9)
    problem = ragged.small_model(), ragged.ragged_clients(), strategy
    with monkeypatch.context() as patch:
        # As in version 0.5.
        patch.setattr(
            "fedlocal.rounds.cohorts.population.add_optimizer_state_if_small",
            lambda state, *_: state,
        )
        fedlocal.simulate(*problem, 2, resume=tmp_path)
    resumed = fedlocal.simulate(*problem, 4, resume=tmp_path)
    assert torch.equal(resumed.params, fedlocal.simulate(*problem, 4).params)
    assert not resumed.client_states.inner.velocity.any() and "is zero" in caplog.text


def test_a_large_result_has_zeros_in_their_place(caplog):
    with as_if_large():
        states = simulate(Momentum(0.1, "reset"), personal=["2"]).client_states
    assert torch.equal(states.inner.velocity, torch.zeros(5, 36))
    assert torch.equal(states.personal.inner.velocity, torch.zeros(5, 21))
    assert "client_states.inner is zero" in caplog.text


def test_a_state_that_lacks_them_gives_the_same_bits():
    sim = ragged.simulation(strategies.scaffold(0.1, 2, momentum=0.9))
    table = ClientTable.of(sim.init_client_state(), len(sim.clients))
    end = advanced(sim, init_run_state(sim)._replace(clients=table), sim.rounds)
    assert end.clients.everyone().inner == ()
    assert torch.equal(end.server.anchor, final(sim).server.anchor)


def test_a_node_reads_a_state_of_format_4_that_has_them(tmp_path):
    sim = ragged.simulation(strategies.scaffold(0.1, 2, momentum=0.9))
    node = Node(sim, sim.honest)
    states = tree_map(torch.randn_like, repeat(init_client(sim.strategy, sim.start), 10))
    rounds = {"run": "run", "older": [-1] * 5, "newer": [0] * 5, "anchor": [-1]}
    np.savez(
        tmp_path / "run.npz",
        configs=json.dumps({"rounds": rounds, "arrays": ["kept"], "format": 4}),
        **{f"kept/{number:03}": leaf.numpy() for number, leaf in enumerate(leaves(states))},
    )
    store = RecordStore(RecordDict(), "run")
    store.write(read_earlier_node_states(tmp_path, "run", node, load_records, leaves), ())
    ids = node.clients
    delivery = Delivery(RoundPlan(1, 0, ids, ids, ids, ids), np.zeros(5, int), ids, True, ())
    read = node.read_counted_states(store, delivery)
    assert read.inner == ()
    assert torch.equal(read.correction.own, states.correction.own[5:])
