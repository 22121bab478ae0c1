"""Pull only complete replies from a SuperLink, and an error in place of one that cannot arrive.

A node announces its reply first, and then uploads the objects that make up its content. Flower's
`pull_messages` waits for the objects of each announced reply, so one slow site would hold up the
other replies and the timeout. It also says nothing of a node that has gone offline. This module
uses undocumented parts of Flower (docs/contributing/design/private-apis.md).
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from time import monotonic
from typing import Any, cast

from flwr.app import Error, Message
from flwr.app.message import remove_content_from_message
from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, PullObjectRequest
from flwr.proto.recorddict_pb2 import StringList
from flwr.proto.runtime_pb2 import PullAppMessagesRequest
from flwr.supercore.inflatable.inflatable_object import iterate_object_tree
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents
from flwr.superlink.grid import HttpGrid

from fedlocal.flower.host.flower_internals import ErrorCode, set_message_id

# The last poll for a reply comes shortly after the request's expiry.
_GRACE_SECONDS = 5.0
# Time between two questions for the connected nodes.
_NODE_CHECK_SECONDS = 3.0
# Number of abandoned requests whose late replies are deleted; the end of the run deletes the rest.
_MAX_ABANDONED = 100


@dataclass
class _Request:
    """A request that has no complete reply yet.

    Attributes:
        header: The message without its content.
        sent_at: The monotonic time at which it was sent.
        object_ids: The objects of its announced reply, first those most likely to be missing.
    """

    header: Message
    sent_at: float
    object_ids: list[str] = field(default_factory=list)


class DeployedGrid:
    """A view of a deployment's grid. Threads may poll for different replies at once."""

    def __init__(self, grid: HttpGrid) -> None:
        self._grid = grid
        client = grid._runtime_client
        self._pull_announcements = client.PullMessages
        self._pull_object = client.PullObject
        self._confirm_message = client.ConfirmMessageReceived
        self._sender: dict[str, Any] = {"node": grid.node, "run_id": grid.run.run_id}
        self._open = dict[str, _Request]()
        self._abandoned = deque[str](maxlen=_MAX_ABANDONED)
        # When the connected nodes were last asked for, and the answer.
        self._connected = -inf, set[int]()

    def __getattr__(self, name: str) -> Any:
        """Delegate all other attributes to Flower's grid."""
        return getattr(self._grid, name)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Send messages, and return their ids."""
        messages = [*messages]
        ids = [*self._grid.push_messages(messages)]
        for message_id, message in zip(ids, messages, strict=False):
            if message_id:
                self._open[message_id] = _Request(remove_content_from_message(message), monotonic())
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the replies whose uploads have ended, and errors for those that cannot arrive."""
        for key, request in self._open.copy().items():
            if monotonic() > request.sent_at + request.header.metadata.ttl + _GRACE_SECONDS:
                self._abandon_request(key)
        requests = {key: one for key in message_ids if (one := self._open.get(key))}
        announced = self._find_replies([*requests, *self._abandoned])
        for key in announced.keys() - requests.keys():
            self._delete_message(announced[key].object_id)
        replies = list[Message]()
        for key, request in requests.items():
            reply = self._try_download(request, announced[key]) if key in announced else None
            if reply is not None:
                self._open.pop(key, None)
            elif problem := self._explain_absence(request, key in announced):
                self._abandon_request(key)
                reply = Message(Error(ErrorCode.NODE_UNAVAILABLE, problem), reply_to=request.header)
            if reply is not None:
                replies.append(reply)
        return replies

    def _find_replies(self, request_ids: list[str]) -> dict[str, Any]:
        """Return the tree of objects of each announced reply, by the id of its request."""
        request = PullAppMessagesRequest(reply_to_message_ids=StringList(vals=request_ids))
        response = self._pull_announcements(request)
        keys = (header.metadata.reply_to_message_id for header in response.messages_list)
        return dict(zip(keys, response.message_object_trees, strict=True))

    def _try_download(self, request: _Request, tree: Any) -> Message | None:
        """Download an announced reply; return None if its upload is still in progress.

        Nothing of an incomplete reply is kept, so memory does not grow with the number of sites.
        """
        upload_order = dict.fromkeys(part.object_id for part in iterate_object_tree(tree))
        if upload_order.keys() != {*request.object_ids}:
            request.object_ids = [*reversed(upload_order)]
        contents = dict[str, bytes]()
        for position, object_id in enumerate(request.object_ids):
            response = self._pull_object(PullObjectRequest(object_id=object_id, **self._sender))
            if not response.object_available:
                request.object_ids.insert(0, request.object_ids.pop(position))
                return None
            contents[object_id] = response.object_content
        self._delete_message(tree.object_id)
        reply = cast(Message, inflate_object_from_contents(tree.object_id, contents))
        return set_message_id(reply, tree.object_id)

    def _explain_absence(self, request: _Request, is_announced: bool) -> str:
        """Return why the reply to a request cannot arrive; "" while it may."""
        if is_announced:
            return ""
        if request.object_ids:
            return "the SuperLink has dropped its unfinished upload"
        checked_at, nodes = self._connected
        if monotonic() >= max(checked_at, request.sent_at) + _NODE_CHECK_SECONDS:
            self._connected = checked_at, nodes = monotonic(), {*self._grid.get_node_ids()}
        is_offline = (
            checked_at > request.sent_at and request.header.metadata.dst_node_id not in nodes
        )
        return "its node is offline" * is_offline

    def _abandon_request(self, message_id: str) -> None:
        """Withdraw a request, so that a returning node does not answer it."""
        if self._open.pop(message_id, None):
            self._abandoned.append(message_id)
            self._delete_message(message_id)

    def _delete_message(self, message_id: str) -> None:
        """Delete a message at the SuperLink, which also ends its upload."""
        request = ConfirmMessageReceivedRequest(message_object_id=message_id, **self._sender)
        self._confirm_message(request)
