"""Send a message to one node, and look for its reply without waiting for it."""

from concurrent.futures import Future, wait
from contextvars import copy_context
from threading import Thread
from time import monotonic

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from fedlocal.flower.polling import choose_poll_interval
from fedlocal.flower.sites import PayloadCount
from fedlocal.flower.transport import MIN_POLL_SECONDS, count_payload_bytes, unwrap_reply

# Seconds for which a poll waits for its download, which then continues in the background.
_DOWNLOAD_SECONDS = 0.5


class PendingReply:
    """Sends one message to a node on construction, and lets the server poll for the reply.

    Each poll has its own thread, because a download may take long. Without `DeployedGrid`,
    it lasts as long as the node's upload, which may stall.

    Attributes:
        node: Flower's id of the node.
        content: The reply, once it has arrived.
        failure: The reason why no reply will arrive; "" while one may.
    """

    def __init__(self, grid: Grid, message: Message, count: PayloadCount) -> None:
        """Send a message, whose time to live is the timeout; add all payloads to `count`."""
        self.node = message.metadata.dst_node_id
        self.content: RecordDict | None = None
        self._grid = grid
        self._payload_count = count
        self._timeout = message.metadata.ttl
        self._sent_at = monotonic()
        self._id = next(iter(grid.push_messages([message])), None) or ""
        self.failure = "" if self._id else "the message could not be sent"
        count.total += count_payload_bytes(message.content) if self._id else 0
        self._next_poll = self._sent_at
        self._download: Future[list[Message]] | None = None

    def poll(self) -> bool:
        """Return whether the reply has arrived or failed."""
        if self.content is not None or self.failure:
            return True
        waited = monotonic() - self._sent_at
        is_late = waited >= self._timeout
        if self._download is None and (is_late or monotonic() >= self._next_poll):
            began = monotonic()
            self._download = self._start_download()
            wait([self._download], _DOWNLOAD_SECONDS)
            pause = choose_poll_interval(waited, MIN_POLL_SECONDS, monotonic() - began)
            self._next_poll = monotonic() + pause
        if self._download is not None and self._download.done():
            messages = self._download.result()
            self._download = None
            if messages:
                self.content, self.failure = unwrap_reply(messages[0], self._payload_count)
        if self.content is None and is_late:
            self.failure = f"no reply within {self._timeout:g} s (runtime.timeout_seconds)"
        return self.content is not None or bool(self.failure)

    def _start_download(self) -> Future[list[Message]]:
        """Pull the reply in a daemon thread; the future's list is empty if none has arrived."""
        download = Future[list[Message]]()

        def pull() -> None:
            try:
                download.set_result([*self._grid.pull_messages([self._id])])
            except BaseException as error:
                download.set_exception(error)

        # An executor's thread would keep the process alive while a download stalls.
        Thread(target=copy_context().run, args=(pull,), daemon=True).start()
        return download
