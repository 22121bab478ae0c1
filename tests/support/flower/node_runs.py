"""Runs on nodes, their faults, and their comparison with a run in one process."""

from dataclasses import dataclass

import numpy as np
import pytest

from fedlocal import DropOut
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import leaves
from strategies import double_compression
from tests.support.flower.rig import Rig
from tests.support.runs import served


def assert_same(over_nodes, here, tolerance=0.0):
    (_, state, ledger), (_, expected, records) = over_nodes, here
    for ours, theirs in zip(leaves(served(state)), leaves(served(expected)), strict=True):
        assert ours.shape == theirs.shape
        assert not ours.numel() or float((ours - theirs).abs().max()) <= tolerance
    for ours, theirs in zip(ledger.records, records.records, strict=True):
        np.testing.assert_equal(ours, theirs)
    assert state.sim_seconds == expected.sim_seconds


def rig_of(sim, nodes):
    """The clients on nodes, unless the method has messages that do not travel so."""
    if sim.strategy.mixing.polls:
        with pytest.raises(ValueError, match="in the middle of a round"):
            Rig(sim, nodes)
        pytest.skip("refused over nodes")
    return Rig(sim, nodes)


NODES = 5
STATEFUL = double_compression(0.1, 3, momentum=0.9)


@dataclass(frozen=True)
class Silent(DropOut):
    """One client that does not answer in one round, for the run in one process."""

    client: int = 0
    round_index: int = 0

    def answering(self, clients: IntArray, seed: int, round_index: int) -> IntArray:
        return clients[(clients != self.client) | (round_index != self.round_index)]


def lost_reply(client: int, round_index: int, times: int = 1):
    """A network that loses a node's reply of one round; one client lives on each node."""
    left = [times]

    def carry(message):
        data = message.metadata
        ours = data.message_type == "train" and data.group_id == str(round_index)
        partition = data.src_node_id % NODES
        if ours and data.reply_to_message_id and partition == client and left[0]:
            left[0] -= 1
            return ()
        return (message,)

    return carry


def params(run) -> np.ndarray:
    return run[1].server.anchor.numpy()


def assert_equal_clients(rig: Rig, over, here):
    """The states that the nodes hold now are those of the run in one process."""
    np.testing.assert_array_equal(params(over), params(here))
    for ours, theirs in zip(leaves(over[1].server), leaves(here[1].server), strict=True):
        assert bool((ours == theirs).all())


def forgetful(rig: Rig, partition: int, after_round: int):
    """A node that is restarted without what it kept."""

    def carry(message):
        if message.metadata.group_id == str(after_round + 1):
            node = list(rig.grid._nodes.values())[partition]
            if not getattr(rig, "forgot", False):
                rig.forgot = True
                node.context.state.clear()
        return (message,)

    return carry
