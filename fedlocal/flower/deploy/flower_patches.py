"""Patches of the SuperNode or SuperLink that runs in this process.

They use undocumented parts of Flower (docs/contributing/design/private-apis.md). Each patch imports
its targets itself, and so is skipped alone if Flower has removed one of them.

A patched SuperNode also wakes its launcher through a pipe, so that the launcher needs no frequent
polls.
"""

import os
import select
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from threading import Lock
from time import monotonic
from typing import Any

from fedlocal.flower.host.flower_internals import ErrorCode, skip_patch_if_target_is_gone
from fedlocal.flower.host.polling import choose_poll_interval

# First pause before asking again for an object that the server is still storing. Flower's is 1 s.
_BACKOFF_SECONDS = 0.2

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

# A poll for a message is a request to the SuperLink, while a reply is in the node's own memory.
_MIN_MESSAGE_SECONDS = 0.2
_MIN_REPLY_SECONDS = 0.02


def patch_supernode(launcher: subprocess.Popen[bytes] | None) -> None:
    """Apply each patch of Flower's SuperNode whose targets exist."""

    def wake_launcher() -> None:
        if launcher is not None and launcher.stdin is not None:
            # A launcher that hangs or has ended must not block the node.
            with suppress(OSError):
                os.set_blocking(launcher.stdin.fileno(), False)
                os.write(launcher.stdin.fileno(), b"\n")

    with skip_patch_if_target_is_gone("failed downloads"):
        _patch_message_download()
    with skip_patch_if_target_is_gone("crashed tasks"):
        _patch_crashed_tasks()
    with skip_patch_if_target_is_gone("outages behind a proxy"):
        patch_connection_retries()
    with skip_patch_if_target_is_gone("slow uploads"):
        _patch_upload_timeouts()
    with skip_patch_if_target_is_gone("quick polls"):
        patch_node_polling(wake_launcher)


def patch_superlink() -> None:
    """Apply the patches of Flower's SuperLink if their targets exist."""
    with skip_patch_if_target_is_gone("fewer locks of the database"):
        # The second is safe only with the first.
        patch_message_storage()
        patch_task_expiry()


def _patch_message_download() -> None:
    """Make the SuperNode download a whole message before it creates the task that answers it.

    Flower creates the task first. If the download then fails, as it does when the run ends or the
    SuperLink restarts, that task remains. It either waits for content that never arrives, or gives
    a reply that the node takes for the reply to its next message, so that all later replies are one
    message late. With the patch, a failed download is printed, and counts as no message.
    """
    from flwr.supercore.inflatable.inflatable_object import iterate_object_tree
    from flwr.supercore.inflatable.inflatable_utils import pull_objects
    from flwr.supernode import start_client_internal

    store = start_client_internal._pull_and_store_message

    def download_and_store(
        *,
        receive: Callable[[], Any],
        pull_object: Callable[[int, str], bytes],
        confirm_message_received: Callable[[int, str], None],
        **kwargs: Any,
    ) -> int | None:
        contents: dict[str, bytes] = {}

        def receive_whole() -> Any:
            if (received := receive()) is None:
                return None
            # A message without its content, and the tree of the objects that make up the content.
            message, tree = received
            run = message.metadata.run_id
            message_id = message.metadata.message_id
            objects = [*dict.fromkeys(part.object_id for part in iterate_object_tree(tree))]
            try:
                try:
                    pull = partial(pull_object, run)
                    contents.update(pull_objects(objects, pull, initial_backoff=_BACKOFF_SECONDS))
                finally:
                    # An unconfirmed message would come again, in place of all later ones.
                    confirm_message_received(run, message_id)
            # The end of the run is not an `Exception`; Flower catches and reports it.
            except Exception as error:
                text = f"failed to receive message {message_id}: {error}"
                print(text, file=sys.stderr, flush=True)
                return None
            return received

        try:
            return store(
                receive=receive_whole,
                pull_object=lambda _, object_id: contents[object_id],
                confirm_message_received=lambda *_: None,
                **kwargs,
            )
        finally:
            # Flower's threads may keep the callbacks until the next garbage collection.
            contents.clear()

    start_client_internal._pull_and_store_message = download_and_store


def _patch_crashed_tasks() -> None:
    """Make the SuperNode answer with an error if the process of its task ends without a reply.

    Flower sends nothing, so the server would wait until its timeout. A message that the process has
    not read would also stay, and be given to the next task. A node handles one message at a time.
    """
    from flwr.app import Error, Message
    from flwr.supernode import start_client_internal

    node: Any = start_client_internal
    pull = node._pull_and_store_message
    push = node._push_messages
    insert = node._insert_message
    unanswered = list[Message]()

    def pull_and_remember(*, receive: Callable[[], Any], **options: Any) -> int | None:
        def receive_and_remember() -> Any:
            received = receive()
            is_request = received and not received[0].metadata.reply_to_message_id
            unanswered[:] = received[:1] if is_request else ()
            return received

        return pull(receive=receive_and_remember, **options)

    def push_reply_or_error(*, send: Callable[..., Any], **options: Any) -> None:
        def send_and_forget(*arguments: Any) -> Any:
            unanswered.clear()
            return send(*arguments)

        push(send=send_and_forget, **options)
        for request in unanswered:
            error = Error(ErrorCode.UNKNOWN, "ClientApp stopped responding.")
            reply = Message(error, reply_to=request)
            options["state"].record_message_processing_end(request.metadata.message_id)
            insert(reply, request, options["state"], options["object_store"])
            push(send=send, **options)

    node._pull_and_store_message = pull_and_remember
    node._push_messages = push_reply_or_error


def patch_connection_retries() -> None:
    """Keep a SuperNode behind a port forwarder or an HTTP proxy alive while its SuperLink is down.

    A forwarder accepts the connection and then closes it, or stays silent. Flower gives up, because
    the error's text contains "ssl". It also gives up on any error of a proxy.
    """
    import httpx
    from flwr.supercore.retry import RetryInvoker
    from flwr.supernode import fleet_http_connection

    from fedlocal.flower.deploy.checks import CLOSED_CONNECTION, unwrap_os_error

    connection: Any = fleet_http_connection
    create_original = connection.make_simple_http_retry_invoker

    def is_outage(error: Exception) -> bool:
        """Return whether an error is a network failure, rather than a TLS rejection."""
        cause = unwrap_os_error(error)
        if isinstance(error, httpx.ConnectError) and isinstance(cause, ssl.SSLError):
            return isinstance(cause, CLOSED_CONNECTION)
        return isinstance(error, httpx.TransportError)

    def create_invoker() -> RetryInvoker:
        invoker = create_original()
        flower_gives_up = invoker.should_giveup
        recoverable = invoker.recoverable_exceptions
        assert flower_gives_up is not None and isinstance(recoverable, tuple)

        def should_give_up(error: Exception) -> bool:
            if isinstance(error, httpx.ProxyError):
                # The text begins with the proxy's status. Others, such as 407, refuse this node.
                return not str(error).startswith(("500", "502", "503", "504"))
            return not is_outage(error) and flower_gives_up(error)

        invoker.recoverable_exceptions = (*recoverable, httpx.ProxyError)
        invoker.should_giveup = should_give_up
        return invoker

    # A missing attribute of the policy must fail here, where the patch can still be skipped.
    create_invoker()
    connection.make_simple_http_retry_invoker = create_invoker


def _patch_upload_timeouts() -> None:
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


def patch_node_polling(on_task: Callable[[], None]) -> None:
    """Make the SuperNode poll quickly after activity, and back off to Flower's own pauses.

    Flower's node sleeps for 3 s between two polls for a message, and for 0.5 s between two looks
    for its app's reply. `on_task` is called whenever the node has stored a task.
    """
    from flwr.supernode import start_client_internal

    node: Any = start_client_internal
    pacer = _Pacer(node._pull_and_store_message, node.time.sleep, on_task)
    node._pull_and_store_message = pacer.pull_message
    node.time = pacer


class _Pacer:
    """Stands in for the module `time` in the node's main loop.

    Pauses grow with the time since the last message, so long rounds add no polls.
    """

    def __init__(
        self,
        pull_message: Callable[..., int | None],
        sleep: Callable[[float], None],
        on_task: Callable[[], None],
    ) -> None:
        self._pull_message = pull_message
        self._sleep = sleep
        self._on_task = on_task
        self._has_task = False
        self._received_at = -inf
        self._poll_seconds = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)

    def pull_message(self, *args: Any, **kwargs: Any) -> int | None:
        """Poll the SuperLink; return the run id of a new message, or None."""
        if self._has_task:
            # The reply has just been sent, and the server has yet to read it.
            waited = time.monotonic() - self._received_at
            self._sleep(choose_poll_interval(waited, _MIN_MESSAGE_SECONDS))
        began = time.monotonic()
        run_id = self._pull_message(*args, **kwargs)
        self._poll_seconds = time.monotonic() - began
        self._has_task = run_id is not None
        if self._has_task:
            self._received_at = time.monotonic()
            self._on_task()
        return run_id

    def sleep(self, seconds: float) -> None:
        """Sleep for at most the time that Flower asks for."""
        waited = time.monotonic() - self._received_at
        if self._has_task:
            pause = choose_poll_interval(waited, _MIN_REPLY_SECONDS)
        else:
            pause = choose_poll_interval(waited, _MIN_MESSAGE_SECONDS, self._poll_seconds)
        self._sleep(min(seconds, pause))


def patch_message_storage() -> None:
    """Make the SuperLink store a message and the list of its objects in one transaction.

    Flower inserts the message under a savepoint, which SQLite commits at once if no transaction has
    begun. Only Flower's search for expired tasks begins one, and `patch_task_expiry` skips most of
    these. A poll would then find a message without objects, and cancel it.
    """
    from flwr.server.superlink.linkstate.sql_linkstate import SqlLinkState

    store = SqlLinkState.store_message_and_object_tree

    def store_in_transaction(self: Any, *args: Any, **kwargs: Any) -> tuple[bool, list[str]]:
        with self.session() as session:
            connection = session.connection()
            if not connection.connection.dbapi_connection.in_transaction:
                connection.exec_driver_sql("BEGIN IMMEDIATE")
            return store(self, *args, **kwargs)

    SqlLinkState.store_message_and_object_tree = store_in_transaction


def patch_task_expiry() -> None:
    """Make the SuperLink look for expired tasks at most once a second.

    Flower looks during almost every request, with two statements that lock its database for
    writing. With the patch, a task without heartbeats ends up to a second later.
    """
    from flwr.supercore.corestate.sql_corestate import SqlCoreState

    expire_tasks = SqlCoreState._cleanup_expired_task_tokens
    due_at = -inf

    def expire_tasks_if_due(self: SqlCoreState) -> None:
        nonlocal due_at
        if monotonic() >= due_at:
            due_at = monotonic() + 1.0
            expire_tasks(self)

    SqlCoreState._cleanup_expired_task_tokens = expire_tasks_if_due


def detach_standard_input() -> int:
    """Return a new descriptor of this process's input, and leave an empty input to its apps."""
    descriptor = os.dup(0)
    with open(os.devnull, "rb") as empty:
        os.dup2(empty.fileno(), 0)
    return descriptor


def wait_for_task_signal(descriptor: int, seconds: float) -> bool:
    """Sleep for `seconds`, or until the node signals a task; return whether it has."""
    if not select.select([descriptor], [], [], seconds)[0]:
        return False
    if not (signals := os.read(descriptor, 1024)):
        # A closed pipe is always readable.
        time.sleep(0.5)
    return bool(signals)
