"""Calls to a SuperNode's undocumented Runtime API (docs/contributing/design/private-apis.md)."""

import os
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import httpx
from flwr.app import Context, Message
from flwr.proto.runtime_pb2 import AcquireTaskRequest
from flwr.supercore.constant import TaskType
from flwr.supercore.heartbeat import HeartbeatSender, make_task_heartbeat_fn_http
from flwr.supercore.interceptors import RuntimeTokenHttpInterceptor
from flwr.supercore.retry import make_simple_http_retry_invoker
from flwr.supercore.runtime import RuntimeHttpClient
from flwr.supernode.runtime.run_clientapp import pull_task_input, push_message, push_task_output

_MESSAGE_SECONDS = 30.0


class TaskClaim(NamedTuple):
    """A task that the launcher has acquired from its SuperNode.

    Attributes:
        kind: Flower's type of the task.
        token: Grants access to the task's input.
    """

    kind: str
    token: str


class RuntimeApi:
    """HTTP client that claims tasks from the local Flower SuperNode and returns their replies."""

    def __init__(self, address: str) -> None:
        """Create a client of the SuperNode at HOST:PORT."""
        self._address = address
        self._client = RuntimeHttpClient.from_server_address(address, True, None, [])

    def acquire(self) -> TaskClaim | None:
        """Claim the oldest waiting task; None if there is none, or the node does not answer."""
        # All types: a node takes no further message until the present one has a reply.
        request = AcquireTaskRequest(supported_task_types=[*TaskType])
        try:
            response = self._client.AcquireTask(request)
        except httpx.TransportError:
            return None
        return TaskClaim(response.task.type, response.token) if response.token else None

    def build_command(self, claim: TaskClaim) -> list[str]:
        """Return the command of Flower's program for a task, which exits with this process."""
        flags = ["--runtime-api-address", self._address, "--parent-pid", str(os.getpid())]
        return [claim.kind, *flags, "--token", claim.token, "--insecure"]

    def serve(
        self, claim: TaskClaim, reply_to: Callable[[bytes, Message, Context], Message]
    ) -> None:
        """Pull a task's app, message and context into memory, and push the reply and the context.

        Call this in a separate process per task, which gets SIGINT if the node revokes the task.
        """
        token = RuntimeTokenHttpInterceptor(claim.token)
        retry = make_simple_http_retry_invoker()
        client = RuntimeHttpClient.from_server_address(
            self._address, True, None, [token], retry_invoker=retry
        )
        heartbeat = HeartbeatSender(make_task_heartbeat_fn_http(client))
        heartbeat.start()
        message, context, _, app = pull_task_input(client)
        reply = reply_to(app.content, message, context)
        push_message(client, reply, context)
        if heartbeat.is_running:
            heartbeat.stop()
        push_task_output(client, context, "failed" if reply.has_error() else "completed", "")


def patch_message_polling() -> None:
    """Patch Flower's `PullMessages` call to retry for up to 30 seconds while it returns nothing.

    A SuperNode stores a task before the task's message, so the first pull may come too early.
    """
    pull = RuntimeHttpClient.PullMessages

    def pull_when_stored(self: RuntimeHttpClient, request: Any) -> Any:
        deadline = time.monotonic() + _MESSAGE_SECONDS
        while not (response := pull(self, request)).messages_list and time.monotonic() < deadline:
            time.sleep(0.1)
        return response

    RuntimeHttpClient.PullMessages = pull_when_stored
