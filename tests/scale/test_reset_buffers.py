"""Optimizer buffers that every round resets are not stored."""

from dataclasses import dataclass, replace

import pytest
import torch

import fedlocal
import strategies
from fedlocal.flower.client.handlers import _stored_state
from fedlocal.flower.node import Node
from fedlocal.flower.records import write_state
from fedlocal.rounds.checkpoints.checkpoint import load_checkpoint
from fedlocal.rounds.client_init import init_client
from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.simulation import initial_state
from fedlocal.slots.inner import AdamW, Momentum
from fedlocal.vectors.trees import leaves, repeat, tree_map
from tests import ragged
from tests.runs import advanced, final


@dataclass(frozen=True)
class Halved(Momentum):
    """It reads the buffers of the round before, although its setting says "reset"."""

    def begin(self, state, control):
        return tree_map(lambda t: t / 2, state)


def simulate(inner, **given):
    strategy = replace(strategies.fedavg(period=2), inner=inner)
    return fedlocal.simulate(ragged.small_model(), ragged.ragged_clients(), strategy, 2, **given)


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
def test_numbers_of_a_client_in_a_checkpoint(inner, personal, stored, tmp_path):
    simulate(inner, personal=personal, resume=tmp_path)
    table = load_checkpoint(tmp_path / "checkpoint", torch.device("cpu")).progress.state.clients
    assert sum(tensor.numel() for tensor in leaves(table.everyone())) == len(ragged.SIZES) * stored


def test_a_result_has_zeros_in_their_place(caplog):
    states = simulate(Momentum(0.1, "reset"), personal=["2"]).client_states
    assert torch.equal(states.inner.velocity, torch.zeros(5, 36))
    assert torch.equal(states.own.inner.velocity, torch.zeros(5, 21))
    assert "client_states.inner is zero" in caplog.text


def test_a_state_that_has_them_gives_the_same_bits():
    sim = ragged.simulation(strategies.scaffold(0.1, 2, momentum=0.9))
    table = ClientTable.of(init_client(sim.strategy, sim.start), len(sim.clients))
    end = advanced(sim, initial_state(sim)._replace(clients=table), sim.rounds)
    assert end.clients.everyone().inner.velocity.any()
    assert torch.equal(end.server.anchor, final(sim).server.anchor)


def test_a_node_reads_a_state_that_has_them():
    sim = ragged.simulation(strategies.scaffold(0.1, 2, momentum=0.9))
    node = Node(sim, sim.honest)
    states = tree_map(torch.randn_like, repeat(init_client(sim.strategy, sim.start), 10))
    read = _stored_state(node, write_state("run", node.init()._replace(states=states)), "run")
    assert read.states.inner == ()
    assert torch.equal(read.states.correction.own, states.correction.own)
