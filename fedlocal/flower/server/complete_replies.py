"""Make a deployment's grid return a reply only when its upload is complete.

A node announces its reply first, and then uploads the objects that make up its content. Flower's
`pull_messages` waits for the objects of each announced reply, so one slow site would hold up the
other replies and the timeout. This module uses undocumented parts of Flower
(docs/contributing/design/private-apis.md).
"""

from dataclasses import dataclass
from time import time
from typing import Any

from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, PullObjectRequest
from flwr.proto.runtime_pb2 import PullAppMessagesRequest, PullAppMessagesResponse
from flwr.serverapp import Grid
from flwr.supercore.inflatable.inflatable_object import iterate_object_tree
from flwr.superlink.grid import HttpGrid

# The last poll for a reply comes shortly after the reply's expiry.
_GRACE_SECONDS = 5.0


def patch_reply_download(grid: Grid) -> None:
    """Keep `grid.pull_messages` from waiting for uploads; a simulation's grid is left unchanged."""
    if isinstance(grid, HttpGrid):
        client = grid._runtime_client
        replies = _CompleteReplies(client, {"node": grid.node, "run_id": grid.run.run_id})
        client.PullMessages = replies.pull_messages
        client.PullObject = replies.pull_object


@dataclass
class _Upload:
    """A reply that a node has announced.

    Attributes:
        header: The message without its content.
        tree: The tree of its objects.
        object_ids: The ids of its objects, beginning with those most likely to be missing.
    """

    header: Any
    tree: Any
    object_ids: list[str]


class _CompleteReplies:
    """Replaces two calls of the grid's client. Threads may poll for different replies at once."""

    def __init__(self, client: Any, sender: dict[str, Any]) -> None:
        """Keep the client's own calls; `sender` has the fields that identify the ServerApp."""
        self._pull_messages = client.PullMessages
        self._pull_object = client.PullObject
        self._delete_message = client.ConfirmMessageReceived
        self._sender = sender
        # By the id of the message that they answer. The SuperLink announces each only once.
        self._uploads = dict[str, _Upload]()
        # The objects of complete replies, until the grid asks for them.
        self._objects = dict[str, Any]()

    def pull_messages(self, request: Any) -> Any:
        """Return the requested replies whose uploads have ended, and hold back the others."""
        uploads = {key: one for key in request.message_ids if (one := self._uploads.pop(key, None))}
        self._delete_expired_uploads()
        if unanswered := [key for key in request.message_ids if key not in uploads]:
            uploads |= self._pull_announcements(unanswered)
        response = PullAppMessagesResponse()
        for key, upload in uploads.items():
            if self._try_download(upload):
                response.messages_list.append(upload.header)
                response.message_object_trees.append(upload.tree)
            else:
                self._uploads[key] = upload
        return response

    def pull_object(self, request: Any) -> Any:
        """Return an object without downloading it again."""
        return self._objects.pop(request.object_id, None) or self._pull_object(request)

    def _pull_announcements(self, message_ids: list[str]) -> dict[str, _Upload]:
        response = self._pull_messages(PullAppMessagesRequest(message_ids=message_ids))
        uploads = {}
        for header, tree in zip(response.messages_list, response.message_object_trees, strict=True):
            upload_order = dict.fromkeys(part.object_id for part in iterate_object_tree(tree))
            upload = _Upload(header, tree, [*reversed(upload_order)])
            uploads[header.metadata.reply_to_message_id] = upload
        return uploads

    def _try_download(self, upload: _Upload) -> bool:
        """Download all objects of a reply; return False if its upload is still in progress.

        Nothing of an incomplete reply is kept, so memory does not grow with the number of sites.
        """
        objects = {}
        for position, object_id in enumerate(upload.object_ids):
            response = self._pull_object(PullObjectRequest(object_id=object_id, **self._sender))
            if not response.object_found:
                # The SuperLink has dropped the upload, which the grid reports as an error.
                return True
            if not response.object_available:
                upload.object_ids.insert(0, upload.object_ids.pop(position))
                return False
            objects[object_id] = response
        self._objects.update(objects)
        return True

    def _delete_expired_uploads(self) -> None:
        """Delete late replies at the SuperLink, which also ends their uploads."""
        for key, upload in self._uploads.copy().items():
            metadata = upload.header.metadata
            has_expired = time() > metadata.created_at + metadata.ttl + _GRACE_SECONDS
            if has_expired and self._uploads.pop(key, None):
                fields = self._sender | {"message_object_id": metadata.message_id}
                self._delete_message(ConfirmMessageReceivedRequest(**fields))
