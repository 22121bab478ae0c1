"""The polls and timeouts of a patched SuperNode, and its patches without their targets."""

import os
import socket
import sys
import time
from contextlib import contextmanager
from threading import Lock
from types import SimpleNamespace
from unittest.mock import Mock

import httpx
import pytest
from flwr.proto.message_pb2 import PushObjectRequest
from flwr.supernode import fleet_http_connection
from flwr.supernode import start_client_internal as node
from flwr.supernode.fleet_http_client import FleetHttpClient

from fedlocal.flower.deploy import flower_patches

TARGETS = {
    "_pull_and_store_message": node,
    "_push_messages": node,
    "time": node,
    "_send": FleetHttpClient.__base__,
    "make_simple_http_retry_invoker": fleet_http_connection,
}


@pytest.fixture(autouse=True)
def restore_flower(monkeypatch):
    for name, owner in TARGETS.items():
        monkeypatch.setattr(owner, name, getattr(owner, name))
    yield
    if "_send" in vars(FleetHttpClient):
        del FleetHttpClient._send


class Loop:
    """The node's main loop on a simulated clock."""

    def __init__(self, monkeypatch, messages, poll_seconds=0.0):
        self.now = 0.0
        self.polls = []
        self.tasks = []
        self.messages = messages
        self.poll_seconds = poll_seconds
        node.time = self
        node._pull_and_store_message = self.pull
        monkeypatch.setattr(flower_patches, "time", self)
        flower_patches.patch_node_polling(lambda: self.tasks.append(self.now))

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def pull(self):
        self.polls.append(self.now)
        self.now += self.poll_seconds
        return self.messages.pop(0) if self.messages and self.messages[0] <= self.now else None

    def count_polls(self, seconds, training_seconds=0.0):
        before = len(self.polls)
        end = self.now + seconds
        while self.now < end:
            if node._pull_and_store_message() is None:
                node.time.sleep(3)
                continue
            while self.now < self.tasks[-1] + training_seconds:
                node.time.sleep(0.5)
        return len(self.polls) - before


def test_an_idle_node_polls_as_often_as_flowers(monkeypatch):
    loop = Loop(monkeypatch, [300])
    assert loop.count_polls(299) == 100
    assert 10 < loop.count_polls(30) <= 40
    assert loop.count_polls(299) == 100


def test_the_next_message_of_a_short_round_is_found_quickly(monkeypatch):
    loop = Loop(monkeypatch, [0, 1.1])
    assert loop.count_polls(1.31, training_seconds=0.1) <= 7
    assert len(loop.tasks) == 2


def test_a_long_round_adds_no_polls(monkeypatch):
    assert Loop(monkeypatch, [0]).count_polls(130, training_seconds=100) <= 11


@pytest.mark.parametrize(("poll_seconds", "polls"), [(0.1, 9), (0.6, 5)])
def test_a_busy_superlink_gets_fewer_polls_without_long_pauses(monkeypatch, poll_seconds, polls):
    assert Loop(monkeypatch, [0], poll_seconds).count_polls(5) == polls


@pytest.mark.parametrize(("size", "seconds"), [(100, 30), (1 << 20, 150)])
def test_only_an_upload_gets_more_time_and_waits_for_its_turn(monkeypatch, size, seconds):
    def answer(request):
        assert uplink.locked() == (seconds == 150)
        timeouts.append(request.extensions["timeout"])
        return httpx.Response(200)

    timeouts = []
    uplink = Lock()
    monkeypatch.setattr(flower_patches, "Lock", lambda: uplink)
    flower_patches.patch_supernode(None)
    client = FleetHttpClient("http://127.0.0.1", verify=False)
    client._client = httpx.Client(transport=httpx.MockTransport(answer), timeout=30)
    client.PushObject(PushObjectRequest(object_content=bytes(size)))
    assert timeouts == [{"connect": 30, "pool": 30, "write": seconds, "read": seconds}]


@pytest.mark.parametrize("timeout", [httpx.WriteTimeout, httpx.ReadTimeout])
@pytest.mark.parametrize(("seconds", "attempts"), [([0, 150], 1), ([0, 60, 60, 210], 2)])
def test_a_dead_connection_is_retried_but_a_slow_or_unconfirmed_upload_is_not(
    monkeypatch, seconds, attempts, timeout
):
    def time_out(request):
        requests.append(request)
        raise timeout("timed out")

    requests = []
    monkeypatch.setattr(flower_patches, "monotonic", iter(seconds).__next__)
    flower_patches.patch_supernode(None)
    retries = fleet_http_connection.make_simple_http_retry_invoker()
    retries.wait_function = lambda _: None
    client = FleetHttpClient("http://127.0.0.1", verify=False, retry_invoker=retries)
    client._client = httpx.Client(transport=httpx.MockTransport(time_out))
    with pytest.raises(RuntimeError, match="more than 150 s to upload"):
        client.PushObject(PushObjectRequest(object_content=bytes(1 << 20)))
    assert len(requests) == attempts


def test_a_waiting_chunk_is_abandoned_too_but_the_next_reply_is_sent(monkeypatch):
    @contextmanager
    def wait_for_slow_chunk():
        uplink._lock = Lock()
        with pytest.raises(RuntimeError):
            uplink.send_chunk(Mock(side_effect=httpx.WriteTimeout("timed out")))
        yield

    monkeypatch.setattr(flower_patches, "UPLOAD_SECONDS", 0)
    uplink = flower_patches._Uplink()
    uplink._lock = wait_for_slow_chunk()
    with pytest.raises(RuntimeError, match="to upload"):
        uplink.send_chunk(pytest.fail)
    assert uplink.send_chunk(lambda: "sent") == "sent"


@pytest.mark.extended
def test_a_connection_without_progress_is_closed_sooner(superlink_like):
    flower_patches.patch_supernode(None)
    client = FleetHttpClient("http://127.0.0.1", verify=False)
    client._client = httpx.Client(verify=False, trust_env=False)
    with superlink_like() as port, client:
        request = client._client.build_request("GET", f"http://127.0.0.1:{port}/about")
        response = client._send(SimpleNamespace(request=request), stream=True)
        connection = response.extensions["network_stream"].get_extra_info("socket")
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 60_000
        response.close()


@pytest.mark.extended
def test_a_task_wakes_the_launcher_and_a_closed_pipe_does_not(monkeypatch):
    pauses = []
    clock = SimpleNamespace(sleep=pauses.append, monotonic=time.monotonic)
    monkeypatch.setattr(flower_patches, "time", clock)
    node._pull_and_store_message = lambda **_: 1
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb") as pipe:
        flower_patches.patch_supernode(SimpleNamespace(stdin=pipe))
        node._pull_and_store_message(receive=None, pull_object=None, confirm_message_received=None)
        pipe.close()
        assert flower_patches.wait_for_task_signal(reader, 3)
        assert not flower_patches.wait_for_task_signal(reader, 3)
    assert pauses == [0.5]


@pytest.mark.parametrize(
    ("name", "skipped"),
    [
        ("_pull_and_store_message", ["failed downloads", "crashed tasks", "quick polls"]),
        ("time", ["quick polls"]),
        ("_send", ["slow uploads"]),
        ("make_simple_http_retry_invoker", ["outages behind a proxy"]),
    ],
)
def test_a_missing_target_skips_only_its_patches(monkeypatch, capsys, name, skipped):
    monkeypatch.delattr(TARGETS[name], name)
    flower_patches.patch_supernode(None)
    notices = capsys.readouterr().err.splitlines()
    assert [line.partition("patch for ")[2].partition(":")[0] for line in notices] == skipped
    assert not hasattr(TARGETS[name], name)


def test_a_missing_module_skips_its_patch(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, FleetHttpClient.__module__, None)
    flower_patches.patch_supernode(None)
    assert "patch for slow uploads" in capsys.readouterr().err
