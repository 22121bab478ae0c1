"""The launcher, which replaces `flower-superexec` at every node.

It forks a process for each task, so it never imports an app itself, and imports Flower only once.
At a node with rules, that process checks the task and replies. At one that accepts any app, it runs
Flower's own program for the task. The watchdog starts the launcher, and each of the two exits when
the other one has.

Usage: `python -P -m fedlocal.flower.deploy.allow.launcher HOST:PORT PARENT_ID [NODE_FOLDER]`. The
folder is given if the node has rules. The node signals each new task on standard input.
"""

import gc
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from importlib.metadata import distribution
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import httpx

# NumPy would import this module anew in each forked process.
import numpy.random
from flwr.app import Context, Message
from flwr.proto.runtime_pb2 import AcquireTaskRequest
from flwr.supercore.constant import TaskType
from flwr.supercore.heartbeat import HeartbeatSender, make_task_heartbeat_fn_http
from flwr.supercore.interceptors import RuntimeTokenHttpInterceptor
from flwr.supercore.retry import make_simple_http_retry_invoker
from flwr.supercore.runtime import RuntimeHttpClient
from flwr.supernode.runtime.run_clientapp import pull_task_input, push_message, push_task_output

from fedlocal.flower.deploy.allow.admission import CLIENT_TASK, run_client_app_if_allowed
from fedlocal.flower.deploy.flower_patches import detach_standard_input, wait_for_task_signal
from fedlocal.flower.host.flower_internals import skip_patch_if_target_is_gone
from fedlocal.utils.machine.memory import keep_one_heap

_MESSAGE_SECONDS = 30.0

# Pauses between two polls, before and after the node has shown that it signals its tasks.
_IDLE_SECONDS = 0.5
_SIGNALED_SECONDS = 3.0
_BUSY_SECONDS = 0.1
# Longest wait for a ClientApp that has replied. Its successor's claim lasts at least 30 s.
_EXIT_SECONDS = 20.0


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


def serve_allowed_tasks(node_folder: Path, address: str, parent_pid: int) -> None:
    """Poll a SuperNode for tasks, and run those that the site's allowlist permits.

    Each task is checked and answered in a forked process, one at a time.

    `address` is HOST:PORT of the SuperNode's Runtime API, and `node_folder` has the node.toml with
    the rules. Polling ends when the parent process exits.
    """
    api = RuntimeApi(address)
    signals = detach_standard_input()
    pause = _IDLE_SECONDS
    while os.getppid() == parent_pid:
        if (claim := api.acquire()) is None:
            if wait_for_task_signal(signals, pause):
                pause = _SIGNALED_SECONDS
        elif child_pid := _fork():
            _wait_for_child(child_pid, parent_pid)
        else:
            try:
                signal.signal(signal.SIGINT, signal.SIG_DFL)
                api.serve(claim, partial(run_client_app_if_allowed, node_folder, claim.kind))
                sys.stdout.flush()
            except BaseException:
                # The patched SuperNode then sends the server an error reply.
                traceback.print_exc()
            finally:
                os._exit(0)


def serve_tasks_without_allowlist(address: str, parent_pid: int) -> None:
    """Poll a SuperNode for tasks, and run each unchecked with Flower's standard executable.

    This serves a node whose node.toml has `apps = "any"`. Agents run concurrently, since one
    may wait for another. A ClientApp waits for the previous one, which stores the node's state
    only after it has replied.

    The arguments are those of `serve_allowed_tasks`.
    """
    api = RuntimeApi(address)
    signals = detach_standard_input()
    pause = _IDLE_SECONDS
    children = dict[int, str]()
    client_main = distribution("flwr").entry_points[CLIENT_TASK].load()
    while os.getppid() == parent_pid:
        if claim := api.acquire():
            command = api.build_command(claim)
            if claim.kind == CLIENT_TASK:
                _wait_for_client_apps(children)
            child_pid = _fork() or _run_flower_command_and_exit(command, client_main)
            children[child_pid] = claim.kind
        # The tasks that an agent creates come without a signal.
        has_agent = any(kind != CLIENT_TASK for kind in children.values())
        if wait_for_task_signal(signals, _IDLE_SECONDS if has_agent else pause):
            pause = _SIGNALED_SECONDS
        _reap_children(children)


def _wait_for_client_apps(children: dict[int, str]) -> None:
    """Wait up to `_EXIT_SECONDS` until no child is a ClientApp; see `_reap_children`."""
    deadline = time.monotonic() + _EXIT_SECONDS
    while CLIENT_TASK in children.values() and time.monotonic() < deadline:
        time.sleep(_BUSY_SECONDS)
        _reap_children(children)
    # A process that hangs delays only one task.
    children.update(dict.fromkeys(children, ""))


def _reap_children(children: dict[int, str]) -> None:
    """Remove the processes that have exited from a map of process ids to their tasks' types."""
    for child_pid in [*children]:
        if os.waitpid(child_pid, os.WNOHANG)[0]:
            del children[child_pid]


def _fork() -> int:
    """Fork a process for a task; return the child's process id in the parent, 0 in the child.

    The child reseeds NumPy, and excludes the inherited objects from garbage collection.
    """
    if not (child := os.fork()):
        # Otherwise a garbage collection would visit, and so copy, all inherited objects. In the
        # parent, freezing would keep the garbage of its requests from ever being collected.
        gc.freeze()
        # Otherwise every task would inherit the same state, and an app would repeat its noise.
        numpy.random.seed()
    return child


def _run_flower_command_and_exit(command: list[str], client_main: Callable[[], None]) -> NoReturn:
    """Run a Flower command in this forked process, and exit.

    On Linux, a ClientApp task calls the preloaded entry point `client_main` instead of `exec`.
    """
    # The system libraries of macOS may crash in a forked process.
    if command[0] != CLIENT_TASK or sys.platform != "linux":
        os.execvp(command[0], command)
    inherited = _list_imported_packages()
    _unload_fedlocal()
    sys.argv = command
    try:
        sys.exit(client_main())
    except SystemExit:
        # Python's cleanup doubles the CPU time. Only an app's own code may rely on it.
        if _list_imported_packages() <= inherited:
            sys.stdout.flush()
            os._exit(0)
        raise


def _list_imported_packages() -> set[str]:
    """Return the imported top-level packages, except Python's and the module of `write_app`."""
    packages = {name.partition(".")[0] for name in [*sys.modules]} - sys.stdlib_module_names
    if hasattr(sys.modules.get("app_client"), "LateClientApp"):
        packages.remove("app_client")
    return packages


def _unload_fedlocal() -> None:
    """Remove fedlocal's modules and import hooks, since an app may contain its own copy."""
    names = {name for name in sys.modules if name.partition(".")[0] == "fedlocal"}
    sys.meta_path[:] = [finder for finder in sys.meta_path if finder.__module__ not in names]
    for name in names:
        del sys.modules[name]


def _wait_for_child(child_pid: int, parent_pid: int) -> None:
    """Wait for a child process to exit; kill it if the launcher's parent exits first."""
    while not os.waitpid(child_pid, os.WNOHANG)[0]:
        if os.getppid() != parent_pid:
            os.kill(child_pid, signal.SIGKILL)
        time.sleep(_BUSY_SECONDS)


if __name__ == "__main__":
    keep_one_heap()
    with skip_patch_if_target_is_gone("late messages"):
        patch_message_polling()
    if len(sys.argv) > 3:
        serve_allowed_tasks(Path(sys.argv[3]), sys.argv[1], int(sys.argv[2]))
    else:
        serve_tasks_without_allowlist(sys.argv[1], int(sys.argv[2]))
