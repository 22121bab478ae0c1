"""Run any Flower app in one process, without Ray, a SuperLink or SuperNodes.

`run_in_process(server_app, client_app, num_supernodes=8)` runs an unmodified ServerApp, its
strategy and a ClientApp. The nodes reply one after another while messages are pushed. Each node has
its own random number generators, so a run is reproducible.

Apps that use Flower's legacy API (`server_fn`, `client_fn`, NumPyClient, workflows) run, too.
Their server sums the models in an arbitrary order, so these apps are reproducible up to rounding.

Where Flower's simulation and deployment differ, this module follows the deployment: a message's id
is the hash of its content, and errors carry the exception's type and text.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from itertools import count
from logging import getLogger
from math import inf
from threading import RLock
from time import perf_counter
from typing import Any, NamedTuple

from flwr.app import Context, Message, RecordDict, UserConfig
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from fedlocal.flower.flower_internals import set_id_from_content, use_server_identity
from fedlocal.flower.inprocess_mailbox import Mailbox
from fedlocal.flower.inprocess_node import (
    copy_message,
    create_context,
    create_nodes,
    isolate_random_state,
)
from fedlocal.flower.wire_numbers import SUPERLINK_NODE_ID

log = getLogger("flwr")

# Message in transit, in either direction -> messages that arrive now.
Carry = Callable[[Message], Iterable[Message]]

_run_ids = count(1)


class Run(NamedTuple):
    """A stand-in for Flower's `Run` object in an in-process run; it holds only the run id."""

    run_id: int


def faultless(message: Message) -> Iterable[Message]:
    """Simulate a perfect network: return the sent message as the only one that arrives.

    This is the default network model (`carry`) of `run_in_process`.
    """
    return (message,)


def run_in_process(
    server_app: ServerApp,
    client_app: ClientApp,
    num_supernodes: int = 2,
    run_config: UserConfig | None = None,
    node_configs: Sequence[UserConfig] | None = None,
    carry: Carry = faultless,
    seed: int = 0,
) -> Context:
    """Run a Flower app in this process and return the ServerApp's final Context.

    Args:
        server_app: The ServerApp, which an app's pyproject.toml names as `serverapp`.
        client_app: The ClientApp, which the same file names as `clientapp`.
        num_supernodes: Number of simulated nodes. A node's id is `FIRST_NODE_ID` + its partition
            id. Flower's strategies wait without a time limit until `min_available_nodes` nodes (2
            by default) are available.
        run_config: The `context.run_config` of the server and the clients.
        node_configs: For each node, the entries of its `context.node_config` in addition to
            partition-id and num-partitions.
        carry: A function that simulates the network. It receives each message in transit and
            returns the messages that arrive at that moment; see `InProcessGrid`.
        seed: Seed for the otherwise unseeded random number generators of Python, NumPy and PyTorch.
            A client's random numbers also depend on its node id and on the number of messages that
            it has answered.

    Raises:
        ValueError: There are no nodes, the number of node configurations differs from the number
            of nodes, a configuration is nested, or the seed is negative.
    """
    grid = InProcessGrid(client_app, num_supernodes, run_config, node_configs, carry, seed)
    context = create_context(grid.run.run_id, SUPERLINK_NODE_ID, {}, run_config or {})
    with grid.use_run_identity(), isolate_random_state(seed, SUPERLINK_NODE_ID):
        server_app(grid, context)
    return context


class InProcessGrid(Grid):
    """Flower Grid whose simulated nodes reply synchronously, during `push_messages`.

    `carry` models the network. It receives every instruction and every reply (which has
    `metadata.reply_to_message_id`) and returns the messages that arrive at that moment: none to
    lose it, two copies to duplicate it, an earlier one to deliver a delayed one. `send_and_receive`
    does not wait for messages that have not arrived.
    """

    def __init__(
        self,
        client_app: ClientApp,
        num_supernodes: int = 2,
        run_config: UserConfig | None = None,
        node_configs: Sequence[UserConfig] | None = None,
        carry: Carry = faultless,
        seed: int = 0,
    ) -> None:
        """Create the simulated nodes; `run_in_process` describes the arguments."""
        self._run = Run(next(_run_ids))
        self._carry = carry
        self._nodes = create_nodes(
            client_app, self._run.run_id, num_supernodes, run_config or {}, node_configs, seed
        )
        self._mailbox = Mailbox(self._run.run_id)
        # Time that a node took for each message of the last call.
        self._reply_seconds: dict[str, float] = {}
        # A ServerApp may push from several threads.
        self._lock = RLock()

    def use_run_identity(self) -> AbstractContextManager[None]:
        """Return a context manager that sets the run identity that Flower's `Message` needs."""
        return use_server_identity(self._run.run_id)

    def set_run(self, run: Any) -> None:
        self._run = run

    @property
    def run(self) -> Any:
        return self._run

    def create_message(
        self,
        content: RecordDict,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Message:
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> list[int]:
        """Return the node ids in the order of partitions."""
        return list(self._nodes)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Deliver the messages and run their nodes; return the ids, "" for an unknown node.

        Raises:
            ValueError: A message is malformed; none is sent then.
        """
        messages = list(messages)
        for message in messages:
            self._mailbox.check_message(set_id_from_content(message))
        with self._lock:
            self._reply_seconds.clear()
            return [self._deliver_message(message) for message in messages]

    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> list[Message]:
        """Return the replies that have arrived, in the order of the ids; each can be pulled once.

        Flower has both names for the ids. Without any, all replies are returned.
        """
        with self._lock:
            ids = reply_to_message_ids if message_ids is None else message_ids
            return self._mailbox.pull_replies(ids)

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        """Push, then pull the replies of nodes that took at most `timeout` seconds.

        Nodes work one after another, but are timed as if they worked in parallel.
        """
        sent = self.push_messages(messages)
        limit = inf if timeout is None else timeout
        slow = {
            message_id for message_id in sent if self._reply_seconds.get(message_id, 0.0) > limit
        }
        if slow:
            log.warning("%d nodes took longer than the timeout of %g s", len(slow), limit)
        return self.pull_messages(message_id for message_id in sent if message_id not in slow)

    def _deliver_message(self, message: Message) -> str:
        """Deliver a message and store the reply; return the message id ("" for an unknown node)."""
        if message.metadata.dst_node_id not in self._nodes:
            known = ", ".join(map(str, self._nodes))
            log.error("No node %d: the nodes are %s", message.metadata.dst_node_id, known)
            return ""
        if self._mailbox.register_message(message):
            for instruction in self._transmit_message(message):
                node = self._nodes[instruction.metadata.dst_node_id]
                began = perf_counter()
                answer = node.handle_message(instruction)
                self._reply_seconds[message.metadata.message_id] = perf_counter() - began
                for reply in self._transmit_message(answer):
                    self._mailbox.store_reply(reply)
        return message.metadata.message_id

    def _transmit_message(self, message: Message) -> list[Message]:
        """Pass a message through the simulated network; return the messages that arrive."""
        # Copied when sent, since it may arrive later, and when received, since it may arrive twice.
        return [copy_message(arrived) for arrived in self._carry(copy_message(message))]
