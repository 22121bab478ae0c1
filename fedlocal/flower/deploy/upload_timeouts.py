"""Give a SuperNode on a slow link the time to upload a chunk of its reply.

With TLS, Flower's timeout of 30 s covers the whole body of a request, and the node then sends the
body again. This module uses undocumented parts of Flower
(docs/contributing/design/private-apis.md).
"""

import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from threading import Lock
from time import monotonic
from typing import Any

# Flower's chunks have 5 MiB, and take 84 s at 0.5 Mbit/s.
# Time to write a body, and again to wait for the answer while the link's buffers drain. The sum
# stays below the 305 s after which the SuperLink refuses a request's signature and the node exits.
UPLOAD_SECONDS = 150.0
# Smaller requests, such as heartbeats and polls, keep Flower's timeout.
_MIN_UPLOAD_BYTES = 1 << 16
# A connection on which nothing is acknowledged for this long is replaced.
_DEAD_CONNECTION_MILLISECONDS = 60_000
_TOO_SLOW = (
    f"a chunk of the reply took more than {UPLOAD_SECONDS:g} s to upload or to be confirmed; use a"
    " link of at least 0.5 Mbit/s, or compress the updates with uplink="
)


def patch_upload_timeouts() -> None:
    """Give a SuperNode on a slow link `UPLOAD_SECONDS` to upload each chunk of its reply.

    With TLS, Flower's timeout of 30 s covers the whole body of a request, and the node then sends
    the body again. The chunks also take turns. Flower sends two at once, of which one may get
    little of a full link, and the SuperLink drops an upload after 180 s without a whole chunk.
    """
    from flwr.supernode.fleet_http_client import FleetHttpClient

    send = FleetHttpClient._send
    uplink = _Uplink()

    def send_with_timeouts(self: FleetHttpClient, context: Any, **options: Any) -> Any:
        extensions = context.request.extensions
        # An upload may reuse the connection of any earlier request.
        extensions["trace"] = _limit_unacknowledged_time
        if len(context.request.content) < _MIN_UPLOAD_BYTES:
            return send(self, context, **options)
        extensions["timeout"] |= {"write": UPLOAD_SECONDS, "read": UPLOAD_SECONDS}
        return uplink.send_chunk(lambda: send(self, context, **options))

    FleetHttpClient._send = send_with_timeouts


class _Uplink:
    """Sends one chunk at a time, and abandons a reply if a chunk has used up its time.

    A retry would be as slow, and the node takes no new message until its upload has ended.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._abandoned_replies = 0

    def send_chunk[Response](self, send: Callable[[], Response]) -> Response:
        """Call `send`; raise RuntimeError, which Flower does not retry, to abandon the reply."""
        import httpx

        abandoned_before = self._abandoned_replies
        with self._lock:
            if self._abandoned_replies != abandoned_before:
                raise RuntimeError(_TOO_SLOW)
            began = monotonic()
            try:
                return send()
            except (httpx.WriteTimeout, httpx.ReadTimeout) as error:
                # A dead connection ends sooner, and a new one may succeed.
                if monotonic() - began < UPLOAD_SECONDS:
                    raise
                self._abandoned_replies += 1
                raise RuntimeError(_TOO_SLOW) from error


def _limit_unacknowledged_time(event: str, info: dict[str, Any]) -> None:
    """Let Linux close a new connection when it stops making progress; a trace callback of httpx."""
    if sys.platform == "linux" and event == "connection.connect_tcp.complete":
        connection = info["return_value"].get_extra_info("socket")
        with suppress(OSError):
            connection.setsockopt(
                socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _DEAD_CONNECTION_MILLISECONDS
            )
