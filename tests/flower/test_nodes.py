"""Clients on Flower's nodes do what clients in one process do, to the bit and to the byte."""

from itertools import cycle

import pytest
import torch

from fedlocal import DropOut, Vmapped
from fedlocal.rounds.messages.packing import OVERHEAD, count_message_bytes
from fedlocal.slots.compress import TopK
from fedlocal.slots.mixing.on_graph import EncodedOnGraph
from strategies import double_compression, local_sgd, squarm_sgd
from tests.support.choices import sample
from tests.support.flower.node_runs import (
    assert_same,
    rig_of,
)
from tests.support.flower.rig import Rig, in_process
from tests.support.problems.ragged import SIZES, simulation
from tests.support.strategies_in_conf import NAMES, one_of_each, strategy_of

pytestmark = pytest.mark.extended


# Two nodes and one for each client are below.
# The initial state of PowerSGD is stored column by column, which changes the rounding of products.
@pytest.mark.parametrize(
    ("name", "nodes"), [("power_sgd", 2), *sample(zip(NAMES, cycle([1, 3, 7]), strict=False), 8)]
)
def test_every_strategy(name, nodes):
    sim = simulation(strategy_of(name), rounds=3)
    rig = rig_of(sim, nodes)
    over, here = rig.run(), in_process(sim)
    assert_same(over, here)
    models = rig.models(*over[:2])
    assert torch.equal(models, sim.population.collect_models(sim, here[1]))


def test_each_client_its_own_row():
    # The threshold lets some pass and not others, whose messages are shorter.
    sim = simulation(squarm_sgd(0.1, 3, compressor=TopK(0.4), threshold=300.0), rounds=6)
    rig = Rig(sim, 3)
    over, here = rig.run(), in_process(sim)
    assert len(over[1].server.anchor) == len(SIZES)
    assert len({int(up) for record in over[2].records for up in record.uplink_bytes}) == 2
    assert_same(over, here)
    assert torch.equal(rig.models(*over[:2]), sim.population.collect_models(sim, here[1]))


@pytest.mark.parametrize("method", [local_sgd(0.1, 3), squarm_sgd(0.1, 3, compressor=TopK(0.4))])
def test_a_message_has_one_array_for_all_clients(method):
    """Flower moves and stores every record and every array by itself, whatever its size."""
    rig = Rig(simulation(method), 2)
    rig.run()
    for message in rig.messages:
        if message.metadata.message_type == "train":
            assert len(message.content) == 2
            assert [len(record) for record in message.content.array_records.values()] == [1]


def test_averaged_iterates_come_from_the_clients():
    sim = simulation(local_sgd(0.1, 3, average_shift=2.0))
    rig = Rig(sim, 3)
    over, here = rig.run(), in_process(sim)
    assert_same(over, here)
    assert torch.equal(rig.models(*over[:2]), sim.population.collect_models(sim, here[1]))


# Residuals, neighbours with models of their own, and surveys.
VMAPPED = {"double_compression", "squarm_sgd", "mime"}


@pytest.mark.parametrize(
    "name",
    [name if name in VMAPPED else pytest.param(name, marks=pytest.mark.slow) for name in NAMES],
)
def test_vmapped_on_every_node(name):
    sim = simulation(strategy_of(name), rounds=3, runtime=Vmapped())
    assert_same(rig_of(sim, 2).run(), in_process(sim), tolerance=1e-12)


@pytest.mark.parametrize("make", [local_sgd, double_compression])
def test_sampled_and_dropped_clients(make):
    sim = simulation(
        make(0.1, 3), rounds=8, participation=0.6, faults=DropOut(0.4), dtype=torch.float32
    )
    over = Rig(sim, 3).run()
    assert_same(over, in_process(sim))
    answered = [int((record.steps > 0).sum()) for record in over[2].records]
    assert 0 < sum(answered) < 8 * 3


# Residuals, surveys, no links, encoded links and relayed links.
LEDGERS = ["double_compression", "mime", "local_only", "moniqua", "choco_sgd"]


@pytest.mark.parametrize(
    "name", sample(one_of_each("correction", "uplink", "mixing"), 5, keep=LEDGERS)
)
def test_the_ledger_counts_what_travels(name):
    # One client on each node: then nothing is shared on the way. The second round sends changes.
    sim = simulation(strategy_of(name), rounds=2)
    rig = rig_of(sim, len(SIZES))
    _, state, ledger = rig.run()
    down, up = 0, 0
    for message in rig.messages:
        if message.metadata.message_type != "train":
            continue
        for record in message.content.array_records.values():
            sent = sum(len(array.data) for array in record.values())
            if message.metadata.reply_to_message_id:
                up += sent
            else:
                down += sent
    assert up > OVERHEAD * len(SIZES)
    links = sim.strategy.mixing.links(0, len(SIZES))
    if links is None:
        assert (up, down) == (state.uplink_bytes, state.downlink_bytes)
    elif links.sum() == 0:
        # The server keeps the clients' models here, and has no part in the method.
        assert state.uplink_bytes == state.downlink_bytes == 0
    elif isinstance(mixing := sim.strategy.mixing, EncodedOnGraph):
        # The relay receives exact changes, and encodes what neighbours would send each other.
        message = count_message_bytes(mixing.layout(len(sim.start)), sim.start.dtype)
        assert state.uplink_bytes == state.downlink_bytes == 2 * links.sum() * message
    else:
        # Relayed here, and counted as what neighbours would send each other.
        assert up == sum(sent_once(sim, record).sum() for record in ledger.records)
        assert state.uplink_bytes == state.downlink_bytes


def sent_once(sim, record):
    links = sim.strategy.mixing.links(record.round_index, len(SIZES))
    # A client without a link in this round sends to the relay all the same.
    each = record.uplink_bytes // links.sum(1).clip(1)
    return each + (links.sum(1) == 0) * sim.messages.upload.nbytes
