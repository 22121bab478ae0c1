"""A lasting objection by or to one of its sites stops a run, and a surplus node never does."""

import itertools
from types import SimpleNamespace

import pytest
from flwr.app import RecordDict

from fedlocal.flower.node import build as node_build
from fedlocal.flower.protocol.handshake import encode_handshake_reply
from fedlocal.flower.protocol.records import RunSpec
from fedlocal.flower.protocol.refusals import (
    REQUEST_FAILED,
    RUN_MISMATCH,
    add_site_name_and_version,
    encode_refusal,
)
from fedlocal.flower.protocol.sites import Stopped, load_sites
from fedlocal.flower.protocol.transport import Machine, NodesMissing
from fedlocal.flower.server import site_registry
from fedlocal.utils.files.run_layout import STOP

METHOD = "strategy=tests.support.flower.own_methods.Stateful"
OUTDATED = r"site south cannot take part: it has fedlocal 0\.6\.0, .* runtime\.min_nodes"


def refuse(name, cause=RUN_MISMATCH):
    refusal = add_site_name_and_version(encode_refusal(cause, "another digest"), name)
    refusal["sender"]["version"] = "0.6.0"
    return refusal


def greet(name, partition, count=2):
    return add_site_name_and_version(
        encode_handshake_reply(Machine(0, partition, count, 0, ""), "cpu", 0, True), name
    )


def downgrade_south(lab, kinds=("query", "train", "evaluate")):
    def carry(message):
        about = message.metadata
        south = [*type(lab.grid).get_node_ids(lab.grid)][1]
        if about.src_node_id == south and about.message_type in kinds:
            message.content = refuse("south")
        return (message,)

    lab.carry = carry


@pytest.fixture
def nodes():
    return {1: greet("north", 0), 2: greet("south", 1)}


@pytest.fixture
def registry(nodes, monkeypatch):
    """A run without `min_nodes`, whose nodes give the replies in `nodes`."""
    monkeypatch.setattr(site_registry, "exchange_messages", lambda *_: nodes)
    grid = SimpleNamespace(get_node_ids=nodes.keys)
    created = site_registry.SiteRegistry(grid, RunSpec("", ""), names=["north", "south"])
    created.faults.are_tolerated = False
    return created


@pytest.mark.extended
@pytest.mark.parametrize("method", ["", pytest.param(METHOD, marks=pytest.mark.slow)])
def test_an_outdated_site_misses_no_round(lab, method):
    lab.use_only("north", "south")
    settings = f"rounds=3 {method}"
    downgrade_south(lab)
    with pytest.raises(NodesMissing, match="refused by site south: it has fedlocal"):
        lab.run(settings)
    downgrade_south(lab, kinds=())
    lab.events[1] = lambda: downgrade_south(lab)
    for _ in ("in a round", "at a resume"):
        lab.messages.clear()
        with pytest.raises(NodesMissing, match=OUTDATED):
            lab.run(settings)
        assert lab.answered() == [2] and load_sites(lab.folder)[1].version == "0.6.0"
    assert {one.metadata.message_type for one in lab.messages} == {"query"}
    downgrade_south(lab, kinds=())
    lab.run(settings)
    assert lab.weights() == lab.undisturbed(settings)


@pytest.mark.extended
def test_an_objection_does_not_stop_the_delivery(lab):
    downgrade_south(lab, kinds=("evaluate",))
    lab.events[1] = lambda: lab.down.add("west")
    lab.run("rounds=2 runtime.min_nodes=2")
    assert not lab.model_at("west").exists()
    lab.down.clear()
    downgrade_south(lab)
    lab.run("rounds=2")
    assert lab.model_at("west").exists()
    with pytest.raises(NodesMissing, match=OUTDATED):
        lab.run("rounds=3")


@pytest.mark.slow
def test_a_site_that_greets_but_refuses_every_round_stops_the_run(lab):
    downgrade_south(lab, kinds=("train",))
    with pytest.raises(NodesMissing, match="no usable answer from site south"):
        lab.run()


@pytest.mark.extended
def test_a_transient_error_of_a_restarted_site_stops_the_run_after_its_patience(lab, monkeypatch):
    lab.use_only("north", "south")
    build = node_build._build_cached_node

    def fail(overrides, partition, *others):
        if partition == 1 and lab.rounds_done():
            raise TimeoutError
        return build(overrides, partition, *others)

    fail.cache_clear = build.cache_clear
    monkeypatch.setattr(node_build, "_build_cached_node", fail)
    with pytest.raises(NodesMissing, match=r"from site south for 600 s.* with TimeoutError"):
        lab.run()
    assert lab.answered() == [2]


@pytest.mark.parametrize(
    "reply",
    [refuse("south"), refuse("1"), refuse(""), greet("south", 1, count=3), greet("south", 0)],
    ids=["refusal", "partition as name", "no name", "other count", "other partition"],
)
def test_each_kind_of_objection_stops_a_run_that_asks_the_site(registry, nodes, reply):
    registry.wait_for_quorum(lambda count: count)
    nodes[2] = reply
    registry.require_handshake(1)
    registry.wait_for_quorum(lambda _: 0)
    registry.check_data_faults([0], {})
    with pytest.raises(NodesMissing, match="site south cannot take part"):
        registry.check_data_faults([0, 1], {}, spare=1)
    with pytest.raises(NodesMissing, match="site south cannot take part"):
        registry.wait_for_quorum(lambda _: 1)
    registry.faults.are_tolerated = True
    registry.wait_for_quorum(lambda _: 1)
    registry.check_data_faults([0, 1], {}, spare=1)


@pytest.mark.parametrize(
    "reply",
    [
        refuse("east"),
        refuse("north"),
        refuse("2"),
        refuse("east", REQUEST_FAILED),
        greet("east", 2, 3),
    ],
)
def test_a_surplus_node_does_not_stand_for_an_absent_site(registry, nodes, reply):
    nodes[3] = reply
    looks = itertools.count()
    registry.grid.get_node_ids = lambda: [1, 2, 3] if next(looks) == 3 else [1, 3]
    registry.wait_for_quorum(lambda count: count)
    assert registry.get_node_id(1) == 2
    registry.wait_for_quorum(lambda _: 1)
    registry.check_data_faults([0, 1], {}, spare=1)
    assert registry.poll_connected() == {0}


def test_a_second_node_of_a_site_takes_over(registry, nodes):
    nodes[3] = greet("south", 1)
    registry.wait_for_quorum(lambda count: count)
    del nodes[2]
    registry.poll_connected()
    registry.check_data_faults([0, 1], {}, spare=1)
    registry.wait_for_quorum(lambda count: count)
    assert registry.get_node_id(1) == 3


def test_an_unreadable_greeting_does_not_stop_the_run(registry, nodes):
    nodes[2] = add_site_name_and_version(RecordDict(), "south")
    registry.wait_for_quorum(lambda _: 1)
    assert registry.poll_connected() == {0}


def test_a_request_to_stop_precedes_an_objection(registry, nodes, tmp_path):
    nodes[2] = refuse("south")
    registry.folder = tmp_path
    (tmp_path / STOP).touch()
    with pytest.raises(Stopped):
        registry.wait_for_quorum(lambda _: 1)
