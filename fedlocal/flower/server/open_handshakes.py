"""Handshakes that continue in the background while the other sites train."""

from collections.abc import Mapping

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from fedlocal.flower.pending_reply import PendingReply
from fedlocal.flower.sites import PayloadCount


class OpenHandshakes:
    """The handshakes whose replies have not arrived yet."""

    def __init__(self, grid: Grid, timeout_seconds: float, count: PayloadCount) -> None:
        self._grid = grid
        self._timeout_seconds = timeout_seconds
        self._count = count
        self._pending = dict[int, PendingReply]()

    def advance(self, contents: Mapping[int, RecordDict]) -> dict[int, RecordDict | None]:
        """Greet the nodes without an open handshake; return those that have answered or failed."""
        for node, content in contents.items():
            if node not in self._pending:
                message = Message(
                    content, node, "query", ttl=self._timeout_seconds, group_id="hello"
                )
                self._pending[node] = PendingReply(self._grid, message, self._count)
        ended = [node for node in contents if self._pending[node].poll()]
        return {node: self._pending.pop(node).content for node in ended}

    def keep_only(self, online: set[int]) -> None:
        """Forget the handshakes of nodes that have disconnected, and may never answer them."""
        self._pending = {node: one for node, one in self._pending.items() if node in online}
