"""Exchange of messages with Flower's nodes; replies are read as soon as they arrive."""

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextvars import copy_context
from itertools import batched, chain
from threading import Thread
from time import monotonic, sleep
from typing import Any, NamedTuple

from flwr.app import Array, Message, RecordDict
from flwr.serverapp import Grid

from fedlocal.flower.host.flower_internals import ErrorCode
from fedlocal.flower.host.polling import choose_poll_interval
from fedlocal.flower.protocol.plain_records import restore_merged_records
from fedlocal.flower.protocol.refusals import (
    HOOK_FAILED,
    LOST_STATE,
    REQUEST_FAILED,
    RUN_MISMATCH,
    decode_refusal,
    encode_refusal,
)
from fedlocal.flower.protocol.sites import PayloadCount
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import escape_control_characters

log = get_logger(__name__)

# Shortest pause in seconds between two polls for replies. `fedlocal-deploy superlink` sets the
# variable, because each poll costs its SuperLink CPU time.
MIN_POLL_SECONDS = float(os.environ.get("FEDLOCAL_POLL_SECONDS", "0.05"))
# The longest pause. The engine sets the variable, since a late poll would leave its GPU idle.
_MAX_POLL_SECONDS = float(os.environ.get("FEDLOCAL_MAX_POLL_SECONDS", "inf"))

# Seconds after which a wait for replies is first announced; each further notice doubles them.
FIRST_NOTICE_SECONDS = 30.0
WAITING_NOTICE = "still waiting for "

# The node is connected, but its app failed. Any other error means that no reply will arrive.
APP_ERROR_CODES = (ErrorCode.LOAD_CLIENT_APP_EXCEPTION, ErrorCode.CLIENT_APP_RAISED_EXCEPTION)

# Seconds for which a poll waits for its download, which then continues in the background.
_DOWNLOAD_SECONDS = 0.5


class NodesMissing(TimeoutError):
    """Sites that the run needs do not answer in time or refuse it; shown without a traceback."""


class Machine(NamedTuple):
    """A Flower node that has completed the handshake with the server.

    Attributes:
        node: Flower's id of the node.
        partition: The node's partition id, which determines its clients.
        num_partitions: Number of nodes among which the clients are divided.
        examples: Number of local examples; 0 if the node's data come from the configuration.
        outline: JSON summary of the columns, classes and scaling of the node's data.
    """

    node: int
    partition: int
    num_partitions: int
    examples: int
    outline: str = ""


def exchange_messages(
    grid: Grid,
    message_type: str,
    contents: Mapping[int, RecordDict],
    group_id: str,
    timeout_seconds: float,
    traffic_counter: PayloadCount | None = None,
) -> dict[int, RecordDict]:
    """Send each node its content; return the replies that arrived in time, by node id.

    `message_type` and `group_id` are Flower's message type and group id. Payload bytes are added to
    `traffic_counter`.
    """
    return dict(
        send_and_stream_replies(
            grid, message_type, contents, group_id, timeout_seconds, traffic_counter=traffic_counter
        )
    )


def send_and_stream_replies(
    grid: Grid,
    message_type: str,
    contents: Mapping[int, RecordDict],
    group_id: str,
    timeout_seconds: float,
    node_names: Mapping[int, str] | None = None,
    max_downloads: int | None = None,
    traffic_counter: PayloadCount | None = None,
    on_wait: Callable[[Collection[int]], None] = lambda nodes: None,
) -> Iterator[tuple[int, RecordDict]]:
    """Send a message to each node, and yield (node id, reply) as the replies arrive.

    Late and undeliverable replies are skipped. Slow nodes are named while the server waits.

    Args:
        grid: Flower's access to the nodes.
        message_type: Flower's message type, such as "train".
        contents: The content of each message, by node id.
        group_id: Flower's group id of the messages.
        timeout_seconds: How long to wait for the replies.
        node_names: The nodes' names for warnings about skipped replies; None for no warnings.
        max_downloads: The most replies to download together; the others wait at the SuperLink.
        traffic_counter: A counter to which the bytes of all messages and replies are added.
        on_wait: Called before each pause, with the nodes whose replies may still arrive.
    """

    def warn(node: int, reason: str) -> None:
        if node_names is not None:
            log.warning("%s has not answered%s", node_names[node], reason)

    messages = [
        Message(content, node, message_type, ttl=timeout_seconds, group_id=group_id)
        for node, content in contents.items()
    ]
    pushed = zip(grid.push_messages(messages), contents, strict=True)
    # A message without an id could not be pushed.
    pending_nodes = {message_id: node for message_id, node in pushed if message_id}
    traffic_counter = traffic_counter or PayloadCount()
    traffic_counter.total += sum(
        count_payload_bytes(contents[node]) for node in pending_nodes.values()
    )
    sent_at = monotonic()
    notice_seconds = FIRST_NOTICE_SECONDS
    is_late = False
    while pending_nodes and not is_late:
        # Checked before polling, so that the last poll comes after the deadline.
        is_late = monotonic() >= sent_at + timeout_seconds
        chunks = batched([*pending_nodes], max_downloads or len(pending_nodes), strict=False)
        for message in chain.from_iterable(grid.pull_messages([*ids]) for ids in chunks):
            content, failure = _unwrap_reply(message, traffic_counter)
            node = pending_nodes.pop(message.metadata.reply_to_message_id, None)
            if node is None:
                log.warning("a reply came twice; the second one is not counted")
            elif content is None:
                warn(node, f": {failure}")
            else:
                yield node, content
        if pending_nodes and not is_late:
            on_wait(pending_nodes.values())
            if monotonic() - sent_at >= notice_seconds:
                names = [(node_names or {}).get(node, "a node") for node in pending_nodes.values()]
                text = (
                    f"{WAITING_NOTICE}{', '.join(dict.fromkeys(names))} after {notice_seconds:g} s"
                )
                print(escape_control_characters(text), flush=True)
                notice_seconds *= 2
            pause = choose_poll_interval(monotonic() - sent_at, MIN_POLL_SECONDS)
            sleep(min(pause, _MAX_POLL_SECONDS))
    for node in pending_nodes.values():
        warn(node, f" within {timeout_seconds:g} s")


def _unwrap_reply(message: Message, traffic_counter: PayloadCount) -> tuple[RecordDict | None, str]:
    """Extract the content of a node's reply, and add its size in bytes to `traffic_counter`.

    Returns:
        (content, "") or, if Flower reports that no reply will arrive, (None, reason). An exception
        in the node's ClientApp is returned as content that describes the error.
    """
    if message.has_content():
        traffic_counter.total += count_payload_bytes(message.content)
        restore_merged_records(message.content)
        return message.content, ""
    reason = f"{read_last_error_line(message)} (code {message.error.code})"
    if message.error.code in APP_ERROR_CODES:
        return encode_refusal(REQUEST_FAILED, f"its ClientApp failed: {reason}"), ""
    return None, reason


def count_payload_bytes(content: RecordDict) -> int:
    """Return the size of the keys and values in a message's records.

    Flower's `count_bytes` counts alike, but raises an error for an empty text or list.
    """
    return sum(
        _count_value_bytes(key) + _count_value_bytes(value)
        for record in content.values()
        for key, value in record.items()
    )


def _count_value_bytes(value: object) -> int:
    """Return the size in bytes of a key or value in a Flower record; a number counts as 8."""
    if isinstance(value, Array):
        return len(value.data)
    if isinstance(value, list):
        return sum(map(_count_value_bytes, value))
    if isinstance(value, str):
        return len(value.encode(errors="replace"))
    if isinstance(value, bytes):
        return len(value)
    return 1 if isinstance(value, bool) else 8


def read_last_error_line(message: Message) -> str:
    """Return the last line of a reply's error, which on the engine is a traceback."""
    # The engine formats an exception as TYPE:<'TEXT'>.
    lines = (message.error.reason or "").removesuffix("'>").strip().splitlines() or [""]
    return lines[-1].strip()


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
                self.content, self.failure = _unwrap_reply(messages[0], self._payload_count)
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


class _OpenRequest(NamedTuple):
    node: int
    timeout_seconds: float
    sent_at: float


class StrictGrid:
    """A view of Flower's grid that raises NodesMissing at the first failed or late reply.

    A simulated node has no outage that would pass: Flower keeps using a dead worker. So the command
    continues the job from its checkpoint on a new engine instead.
    """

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
            is_late = monotonic() >= request.sent_at + request.timeout_seconds
            if is_late and message_id not in answered:
                limit = f"{request.timeout_seconds:g} s (runtime.timeout_seconds)"
                raise self._build_error(request, f"sent no reply within {limit}")
        for reply in replies:
            request = self._open.pop(reply.metadata.reply_to_message_id)
            if reply.has_error():
                reason = read_last_error_line(reply) or "no reason given"
            else:
                cause, text = decode_refusal(reply.content) or ("", "")
                is_failure = cause in (REQUEST_FAILED, HOOK_FAILED, RUN_MISMATCH, LOST_STATE)
                reason = text if is_failure else ""
            if reason:
                raise self._build_error(request, f"failed: {reason}")
        return replies

    def _build_error(self, request: _OpenRequest, problem: str) -> NodesMissing:
        name = self._site_names.get(request.node)
        return NodesMissing(f"{'a node' if name is None else f'site {name}'} {problem}")
