"""Handshakes that continue in the background while the other sites train."""

from collections.abc import Mapping
from time import monotonic

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from fedlocal.flower.pending_reply import PendingReply
from fedlocal.flower.sites import PayloadCount


class PendingHandshakes:
    """Sends handshakes to nodes and polls for the replies, without blocking the training."""

    def __init__(self, grid: Grid, timeout_seconds: float, count: PayloadCount) -> None:
        self._grid = grid
        self._timeout_seconds = timeout_seconds
        self._count = count
        self._pending = dict[int, PendingReply]()
        self._last_empty = monotonic()

    def advance(
        self, contents: Mapping[int, RecordDict], hold_seconds: float
    ) -> dict[int, RecordDict | None]:
        """Send the handshakes in `contents` that are not open yet, and poll for replies.

        While other handshakes are open, the first reply is held back for `hold_seconds`.

        Returns:
            The reply of each finished handshake by node id; None for one that has failed.
        """
        for node, content in contents.items():
            if node not in self._pending:
                message = Message(
                    content, node, "query", ttl=self._timeout_seconds, group_id="hello"
                )
                self._pending[node] = PendingReply(self._grid, message, self._count)
        ended = [node for node in contents if self._pending[node].poll()]
        if not ended:
            self._last_empty = monotonic()
        if len(ended) < len(contents) and monotonic() - self._last_empty < hold_seconds:
            return {}
        return {node: self._pending.pop(node).content for node in ended}

    def drop_disconnected(self, online: set[int]) -> None:
        """Forget the handshakes of nodes that have disconnected, and may never answer them."""
        self._pending = {node: one for node, one in self._pending.items() if node in online}
