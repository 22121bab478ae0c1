"""The exchange of messages with nodes that take their time."""

import logging
from types import SimpleNamespace

import pytest
from flwr.app import RecordDict
from flwr.common import constant

from fedlocal.flower import server_app
from fedlocal.flower.host.flower_internals import SUPERLINK_NODE_ID, ErrorCode, use_server_identity
from fedlocal.flower.protocol.handshake import encode_handshake_reply
from fedlocal.flower.protocol.records import RunSpec
from fedlocal.flower.protocol.refusals import (
    REQUEST_FAILED,
    RUN_MISMATCH,
    add_site_name_and_version,
    encode_refusal,
)
from fedlocal.flower.protocol.transport import Machine, NodesMissing, exchange_messages
from fedlocal.flower.server import site_registry
from fedlocal.flower.server.site_registry import SiteRegistry


class Silent:
    """A grid on which nobody answers."""

    polls = 0

    def push_messages(self, messages):
        return [str(i) for i, _ in enumerate(messages)]

    def pull_messages(self, ids):
        self.polls += 1
        return []


def test_a_long_wait_takes_few_polls():
    grid = Silent()
    with use_server_identity(1):
        assert exchange_messages(grid, "train", {5: RecordDict()}, "a round", 600.0) == {}
    # One every 3 s in the end, and more at first.
    assert 200 < grid.polls < 300


def test_numbers_are_those_of_flower():
    ours = {name: code for name, code in vars(ErrorCode).items() if name.isupper()}
    assert ours == {name: getattr(constant.ErrorCode, name) for name in ours} and len(ours) == 4
    assert SUPERLINK_NODE_ID == constant.SUPERLINK_NODE_ID


@pytest.mark.extended
def test_a_run_says_once_for_whom_it_waits(capsys):
    empty = SimpleNamespace(get_node_ids=list, push_messages=list)
    call = SiteRegistry(empty, RunSpec("", ""), patience_seconds=9, names=["north", "south"])
    with pytest.raises(TimeoutError, match="no usable answer from sites north, south for 9 s"):
        call.wait_for_quorum(lambda count: count)
    assert capsys.readouterr().out == "waiting for sites north, south\n"


def met(monkeypatch, replies, expected):
    monkeypatch.setattr(site_registry, "exchange_messages", lambda *_: replies)
    call = SiteRegistry(SimpleNamespace(get_node_ids=replies.keys), RunSpec("", ""), 1, 0)
    call.wait_for_quorum(lambda count: count, expected)
    return call


def greeting(partition, count):
    reply = encode_handshake_reply(Machine(0, partition, count, 0, ""), "cpu", 0, False)
    return add_site_name_and_version(reply, str(partition))


def test_refusals_end_the_wait_once_enough_nodes_have_answered(monkeypatch):
    replies = {
        node: add_site_name_and_version(encode_refusal(RUN_MISMATCH, why), str(node))
        for node, why in enumerate("aba")
    }
    for expected in (3, None):
        with pytest.raises(NodesMissing, match=r"^the run .* 0, site 2: a; and by site 1: b$"):
            met(monkeypatch, replies, expected)
    with pytest.raises(NodesMissing, match=r"no usable answer .*; it is refused by site 0"):
        met(monkeypatch, replies, 4)


def test_neither_a_crash_nor_a_spare_node_is_a_refusal_of_the_run(monkeypatch):
    with pytest.raises(NodesMissing, match="no usable answer"):
        met(monkeypatch, {1: encode_refusal(REQUEST_FAILED, "a")}, 1)
    assert (
        met(monkeypatch, {1: encode_refusal(RUN_MISMATCH, "a"), 2: greeting(0, 1)}, 1).get_node_id(
            0
        )
        == 2
    )


def test_the_majority_decides_the_number_of_sites(monkeypatch):
    replies = {1: greeting(0, 9), 2: greeting(1, 3), 3: greeting(2, 3)}
    with pytest.raises(NodesMissing, match=r"site 0: .* num-partitions = 9, and the run has 3 "):
        met(monkeypatch, replies, None)


def test_a_node_that_states_no_version_is_told_apart(monkeypatch):
    with pytest.raises(NodesMissing, match="node 7: it has fedlocal of an unknown version, and"):
        met(monkeypatch, {7: encode_refusal(RUN_MISMATCH, "another digest")}, 1)


def test_missing_nodes_are_logged_without_a_traceback(caplog):
    log = logging.Logger("flwr")
    log.addHandler(caplog.handler)
    log.addFilter(server_app._shorten_known_errors)
    log.error("%s raised an exception", "ServerApp", exc_info=NodesMissing("100% are away"))
    log.error("%s raised an exception", "ServerApp", exc_info=KeyError())
    assert caplog.messages == ["100% are away", "ServerApp raised an exception"]
    assert [bool(record.exc_info) for record in caplog.records] == [False, True]
