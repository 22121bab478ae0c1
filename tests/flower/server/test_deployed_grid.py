"""A view of Flower's own grid in front of a stand-in for a SuperLink with unfinished uploads."""

from collections import Counter
from time import monotonic
from types import SimpleNamespace

import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.app.message import remove_content_from_message
from flwr.common.serde import message_to_proto
from flwr.proto.message_pb2 import PullObjectResponse
from flwr.proto.runtime_pb2 import PullAppMessagesResponse
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects, get_object_tree
from flwr.supercore.run import Run
from flwr.superlink.grid import HttpGrid

from fedlocal.flower import server_app
from fedlocal.flower.host.flower_internals import set_id_from_content, use_server_identity
from fedlocal.flower.protocol import transport
from fedlocal.flower.server import deployed_grid

CONTENTS = {
    node: RecordDict({"own": ConfigRecord({"node": node}), "shared": ConfigRecord()})
    for node in (5, 6, 7)
}
STALLED = CONTENTS[5]["own"].object_id


class SuperLink:
    """Every node echoes its message, but one object of node 5 has not arrived."""

    def __init__(self):
        self.replies = {}
        self.objects = {}
        self.pulls = Counter()
        self.online = [5, 6, 7]
        self.deleted = []

    def push_messages(self, messages):
        for message in map(set_id_from_content, messages):
            reply = set_id_from_content(Message(message.content, reply_to=message))
            self.replies[message.metadata.message_id] = reply
            self.objects |= {k: one.deflate() for k, one in get_all_nested_objects(reply).items()}
        self.objects[STALLED] = b""
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, request):
        replies = [*filter(None, map(self.replies.get, request.reply_to_message_ids.vals))]
        return PullAppMessagesResponse(
            messages_list=[message_to_proto(remove_content_from_message(x)) for x in replies],
            message_object_trees=map(get_object_tree, replies),
        )

    def confirm(self, request):
        self.deleted.append(request.message_object_id)
        self.drop(lambda reply: reply.metadata.message_id == request.message_object_id)

    def drop(self, is_dropped):
        self.replies = {key: one for key, one in self.replies.items() if not is_dropped(one)}

    def drop_stalled(self, _):
        self.drop(lambda reply: reply.metadata.src_node_id == 5)

    def pull_object(self, request):
        self.pulls[request.object_id] += 1
        content = self.objects.get(request.object_id)
        return PullObjectResponse(
            object_found=content is not None, object_available=bool(content), object_content=content
        )


@pytest.fixture
def link():
    with use_server_identity(1):
        yield SuperLink()


@pytest.fixture
def grid(link):
    grid = HttpGrid(token="t")
    grid.set_run(Run.create_empty(1))
    grid.push_messages = link.push_messages
    grid.get_node_ids = lambda: link.online
    grid._client = SimpleNamespace(
        PullMessages=link.pull_messages,
        PullObject=link.pull_object,
        ConfirmMessageReceived=link.confirm,
    )
    return grid


def exchange(grid, **options):
    if isinstance(grid, HttpGrid):
        grid = server_app._wrap_deployed_grid(grid)
    return transport.send_and_stream_replies(grid, "train", CONTENTS, "1", 60, **options)


@pytest.mark.parametrize("max_downloads", [None, 1])
def test_a_stalled_upload_holds_up_neither_other_replies_nor_the_timeout(link, grid, max_downloads):
    replies = exchange(grid, max_downloads=max_downloads)
    assert [next(replies), next(replies)] == [(6, CONTENTS[6]), (7, CONTENTS[7])]
    assert link.pulls[STALLED] == link.pulls[CONTENTS[6]["own"].object_id] == 1
    before = link.pulls.copy()
    assert not [*replies]
    # Each further poll asks only for the missing object.
    assert [*(link.pulls - before)] == [STALLED] and 20 < link.pulls[STALLED] < 70


def test_a_slow_upload_arrives(link, grid):
    def upload(nodes):
        if link.pulls[STALLED] == 5:
            link.objects[STALLED] = CONTENTS[5]["own"].deflate()

    assert dict(exchange(grid, on_wait=upload)) == CONTENTS
    assert link.pulls[STALLED] == 6 and len(link.deleted) == 3


def test_a_dropped_upload_is_reported_at_once(link, grid, caplog):
    replies = exchange(grid, node_names={5: "north"}, on_wait=link.drop_stalled)
    assert [*dict(replies)] == [6, 7]
    assert "north has not answered: the SuperLink has dropped its unfinished upload" in caplog.text


def test_the_request_of_an_offline_node_is_withdrawn(link, grid, caplog, monkeypatch):
    def push_and_disconnect(messages):
        ids.extend(link.push_messages(messages))
        link.drop_stalled(None)
        link.online.remove(5)
        return ids

    ids = []
    grid.push_messages = push_and_disconnect
    monkeypatch.setattr(deployed_grid, "monotonic", transport.monotonic)
    began = transport.monotonic()
    assert [*dict(exchange(grid, node_names={5: "north"}))] == [6, 7]
    assert "north has not answered: its node is offline" in caplog.text
    assert link.deleted[-1] == ids[0] and transport.monotonic() - began < 5


def test_a_late_upload_is_deleted_once(link, grid, monkeypatch):
    grid = server_app._wrap_deployed_grid(grid)
    dict(exchange(grid))
    assert not grid.pull_messages([]) and len(link.deleted) == 2
    monkeypatch.setattr(deployed_grid, "monotonic", lambda: monotonic() + 70)
    for _ in range(2):
        # The request and its reply.
        assert not grid.pull_messages([]) and len(link.deleted) == 4 and not link.replies


def test_without_its_target_the_grid_stays_as_it_is(grid, capsys):
    del grid._client.PullObject
    assert server_app._wrap_deployed_grid(grid) is grid
    assert "without fedlocal's patch for stalled uploads" in capsys.readouterr().err
