"""Nodes continue their clients' batches from the server's positions, or refuse the order."""

import pickle
from dataclasses import replace

import pytest
from flwr.app import ConfigRecord, RecordDict

import strategies
from fedlocal.flower.protocol.records import POSITIONS, read_batch_positions
from fedlocal.flower.protocol.transport import NodesMissing
from fedlocal.settings.compose import KNOWN_COMPOSITIONS, compose
from tests.support.flower.node_runs import assert_same
from tests.support.flower.rig import Rig, in_process
from tests.support.flower.traffic import masked_payloads, run
from tests.support.problems.ragged import simulation


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "participation", "order"),
    [("fedavg", 0.6, "epoch"), ("mime", 0.6, "replacement"), ("fedasync", 1.0, "epoch")],
)
def test_nodes_have_the_bits_of_one_process(name, participation, order):
    sim = simulation(getattr(strategies, name)(0.1, 3), participation=participation)
    sim = replace(sim, batch_order=order)
    assert_same(Rig(sim, 2).run(), in_process(sim))


@pytest.mark.parametrize("positions", [None, 3, [3], [3, -1], [0.5, 1.0]])
def test_a_request_needs_a_position_for_each_member(positions):
    head = {"members": [0, 1]} | ({} if positions is None else {POSITIONS: positions})
    with pytest.raises(ValueError, match="batch_order=epoch needs each client's position"):
        read_batch_positions(RecordDict({"pact": ConfigRecord(head)}), "epoch")


@pytest.mark.extended
def test_a_node_with_masks_does_not_rely_on_the_servers_check(lab, monkeypatch):
    monkeypatch.setattr(
        "fedlocal.flower.server.run_start.check_supports_secure_aggregation", lambda sim: None
    )
    with pytest.raises(NodesMissing, match="batch_order=replacement, two masked sums"):
        run(lab, "batch_order=replacement runtime.patience_seconds=0")
    assert not masked_payloads(lab)


def test_a_handed_over_composition_takes_the_order_that_the_server_appends(monkeypatch):
    line = "strategy=vrl_sgd K=4"
    expected = compose(f"{line} batch_order=round")
    monkeypatch.setitem(KNOWN_COMPOSITIONS, line, pickle.dumps(compose(line)))
    monkeypatch.delattr("fedlocal.settings.compose.compose_run")
    assert compose(f"{line} batch_order=round") == expected
    assert compose(line).cfg.batch_order == "auto"
