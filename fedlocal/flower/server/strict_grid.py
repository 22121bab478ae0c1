"""End an attempt on Flower's engine at the first reply that fails or does not come in time.

A simulated node has no outage that would pass: Flower keeps using a dead worker. So the command
continues the job from its checkpoint on a new engine instead.
"""

from collections.abc import Iterable, Mapping
from time import monotonic
from typing import Any, NamedTuple

from flwr.app import Message
from flwr.serverapp import Grid

from fedlocal.flower.protocol.refusals import (
    HOOK_FAILED,
    REQUEST_FAILED,
    RUN_MISMATCH,
    decode_refusal,
)
from fedlocal.flower.protocol.transport import NodesMissing, read_last_error_line


class _OpenRequest(NamedTuple):
    node: int
    timeout_seconds: float
    sent_at: float

    @property
    def is_late(self) -> bool:
        return monotonic() >= self.sent_at + self.timeout_seconds


class StrictGrid:
    """A view of Flower's grid that raises NodesMissing in place of returning a failed reply."""

    def __init__(self, grid: Grid, site_names: Mapping[int, str]) -> None:
        """Wrap a grid. `site_names` receives the name of each node that joins, by Flower's id."""
        self._grid = grid
        self._site_names = site_names
        self._open = dict[str, _OpenRequest]()

    def __getattr__(self, name: str) -> Any:
        """Delegate all other attributes to Flower's grid."""
        return getattr(self._grid, name)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Send messages, and return their ids."""
        messages = [*messages]
        now = monotonic()
        ids = [*self._grid.push_messages(messages)]
        for message_id, message in zip(ids, messages, strict=True):
            request = _OpenRequest(message.metadata.dst_node_id, message.metadata.ttl, now)
            if not message_id:
                raise self._build_error(request, "failed: its request could not be sent")
            self._open[message_id] = request
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the replies that have arrived."""
        requests = {one: self._open[one] for one in message_ids}
        replies = [*self._grid.pull_messages([*requests])]
        answered = {one.metadata.reply_to_message_id for one in replies if one.has_content()}
        for message_id, request in requests.items():
            if request.is_late and message_id not in answered:
                limit = f"{request.timeout_seconds:g} s (runtime.timeout_seconds)"
                raise self._build_error(request, f"sent no reply within {limit}")
        for reply in replies:
            request = self._open.pop(reply.metadata.reply_to_message_id)
            if reason := _explain_failure(reply):
                raise self._build_error(request, f"failed: {reason}")
        return replies

    def _build_error(self, request: _OpenRequest, problem: str) -> NodesMissing:
        name = self._site_names.get(request.node)
        return NodesMissing(f"{'a node' if name is None else f'site {name}'} {problem}")


def _explain_failure(reply: Message) -> str:
    """Return why a node could not compute its reply; "" if it could."""
    if reply.has_error():
        return read_last_error_line(reply) or "no reason given"
    cause, text = decode_refusal(reply.content) or ("", "")
    return text if cause in (REQUEST_FAILED, HOOK_FAILED, RUN_MISMATCH) else ""
