"""Run any Flower app in one process, without Ray, a SuperLink or SuperNodes.

`run_in_process(server_app, client_app, num_supernodes=8)` runs an unmodified ServerApp, its
strategy and a ClientApp. The nodes reply one after another while messages are pushed. Each node has
its own random number generators, so a run is reproducible.

Apps that use Flower's legacy API (`server_fn`, `client_fn`, NumPyClient, workflows) run, too. Their
server sums the models in an arbitrary order, so these apps are reproducible up to rounding.

Where Flower's simulation and deployment differ, this module follows the deployment: a message's id
is the hash of its content, and errors carry the exception's type and text.

The nodes are isolated as processes would be: each node has its own random generators, and copies of
messages and contexts that share nothing mutable with the original. A real run serializes everything
that crosses from one side to the other. Here the immutable bytes of arrays are shared, so a copy
takes microseconds for models of any size.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from copy import copy, deepcopy
from dataclasses import dataclass
from itertools import count
from logging import getLogger
from math import inf
from threading import RLock
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np
from flwr.app import (
    ArrayRecord,
    Context,
    Error,
    Message,
    Metadata,
    RecordDict,
    UserConfig,
)
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from fedlocal.flower.host.app_bundle import to_plain_config
from fedlocal.flower.host.flower_internals import (
    SUPERLINK_NODE_ID,
    ErrorCode,
    set_id_from_content,
    use_server_identity,
)
from fedlocal.vectors.global_rng import use_global_seed

log = getLogger("flwr")

# Message in transit, in either direction -> messages that arrive now.
Carry = Callable[[Message], Iterable[Message]]

_run_ids = count(1)

# Above 32 bits, like the ids of a real run, and never equal to a partition id.
FIRST_NODE_ID = 10_000_000_000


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
        if num_supernodes < 1:
            raise ValueError(f"num_supernodes must be >= 1, got {num_supernodes}")
        configs = [{}] * num_supernodes if node_configs is None else node_configs
        if len(configs) != num_supernodes:
            raise ValueError(
                f"{len(configs)} node_configs for {num_supernodes} nodes; give one for each"
            )
        self._nodes = dict[int, _InProcessNode]()
        for partition, config in enumerate(configs):
            config = {"partition-id": partition, "num-partitions": num_supernodes, **config}
            node_id = FIRST_NODE_ID + partition
            context = create_context(self._run.run_id, node_id, config, run_config or {})
            self._nodes[node_id] = _InProcessNode(client_app, context, seed)
        self._mailbox = _Mailbox(self._run.run_id)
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
        return [_copy_message(arrived) for arrived in self._carry(_copy_message(message))]


class _Mailbox:
    """An in-memory stand-in for the SuperLink's message store.

    It tracks each message that the server has sent, and holds the reply until the server pulls it.
    """

    def __init__(self, run_id: int) -> None:
        self._run_id = run_id
        self._sent = set[str]()
        self._replies: dict[str, Message] = {}

    def check_message(self, message: Message) -> None:
        """Raise ValueError for an instruction that a SuperLink would refuse."""
        metadata = message.metadata
        problem = ""
        if metadata.run_id != self._run_id:
            problem = f"its run is {metadata.run_id}, but the current run is {self._run_id}"
        elif metadata.reply_to_message_id or metadata.src_node_id != SUPERLINK_NODE_ID:
            problem = "it is a reply; a ServerApp sends Message(content, node_id, message_type)"
        elif _has_expired(metadata):
            problem = f"it has expired, with a ttl of {metadata.ttl:g} s"
        if problem:
            raise ValueError(f"cannot push a message: {problem}")

    def register_message(self, message: Message) -> bool:
        """Record a sent message; return False if this message is in transit already."""
        message_id = message.metadata.message_id
        if message_id in self._sent:
            return False
        self._sent.add(message_id)
        return True

    def store_reply(self, reply: Message) -> None:
        """Store a reply; log and drop a reply that is late, duplicated, or answers no message."""
        request_id = reply.metadata.reply_to_message_id
        if request_id not in self._sent:
            log.error("Dropped the reply %s: it answers no pending message", reply.metadata)
        elif request_id in self._replies:
            log.error("Dropped the reply %s: the message has been answered", reply.metadata)
        else:
            self._replies[request_id] = reply

    def pull_replies(self, message_ids: Iterable[str] | None) -> list[Message]:
        """Remove and return the unexpired replies to these messages; to all for None."""
        ids = [*self._replies] if message_ids is None else message_ids
        replies = [reply for one in ids if (reply := self._replies.pop(one, None)) is not None]
        self._sent.difference_update(reply.metadata.reply_to_message_id for reply in replies)
        return [reply for reply in replies if not _has_expired(reply.metadata)]


def _has_expired(metadata: Metadata) -> bool:
    """Return whether a message's time to live has passed."""
    return metadata.created_at + metadata.ttl < time.time()


@dataclass
class _InProcessNode:
    """A simulated SuperNode that answers the server's messages by calling a ClientApp directly.

    Attributes:
        client_app: The app that every node runs.
        context: The node's node_config, run_config, and state between messages.
        seed: Seeds the global random number generators for each message, together with the node's
            id and `num_replies`.
        num_replies: Number of messages answered so far.
    """

    client_app: ClientApp
    context: Context
    seed: int
    num_replies: int = 0

    def handle_message(self, instruction: Message) -> Message:
        """Return the app's reply; if it raises or exits, the error that a SuperNode would send."""
        context = copy_context(self.context)
        with isolate_random_state(self.seed, context.node_id, self.num_replies):
            self.num_replies += 1
            try:
                reply = self._call_client_app(instruction, context)
            except SystemExit:
                # Changes of the app's state are lost with its process.
                context = self.context
                error = Error(ErrorCode.UNKNOWN, "ClientApp stopped responding.")
                reply = Message(error, reply_to=instruction)
            except Exception as raised:
                log.error("ClientApp raised an exception", exc_info=raised)
                reason = f"{type(raised)}:<'{raised}'>"
                error = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason)
                reply = Message(error, reply_to=instruction)
        self.context = copy_context(context)
        return set_id_from_content(reply)

    def _call_client_app(self, instruction: Message, context: Context) -> Message:
        """Call the ClientApp, check that it returned a Message, and assign that reply an id."""
        reply = self.client_app(instruction, context)
        if not isinstance(reply, Message):
            # A SuperNode would send nothing; the server would wait until the message expires.
            raise TypeError(
                f"the ClientApp returned {type(reply).__name__} for a message of type"
                f" {instruction.metadata.message_type!r}; it must return"
                " Message(content, reply_to=message)"
            )
        # Inside the try, since records that Flower cannot serialize raise.
        return set_id_from_content(reply)


def create_context(
    run_id: int, node_id: int, node_config: UserConfig, run_config: UserConfig
) -> Context:
    """Return a Context with an empty state; validate both configurations as Flower would."""
    return Context(
        run_id, node_id, to_plain_config(node_config), RecordDict(), to_plain_config(run_config)
    )


def _copy_message(message: Message) -> Message:
    """Return a copy of the message with its own metadata, content and error."""
    if not message.has_content():
        return deepcopy(message)
    # `deepcopy` fails on an ArrayRecord.
    empty = copy(message)
    empty.content = RecordDict()
    copied = deepcopy(empty)
    copied.content = _copy_records(message.content)
    return copied


def copy_context(context: Context) -> Context:
    """Return a copy of the context with its own state and configurations."""
    return Context(
        context.run_id,
        context.node_id,
        dict(context.node_config),
        _copy_records(context.state),
        dict(context.run_config),
        context.series_id,
    )


def _copy_records(records: RecordDict) -> RecordDict:
    """Return an independent copy of a RecordDict; only the arrays' immutable bytes are shared."""
    # An ArrayRecord made from a dict holds new Arrays around the same bytes.
    return RecordDict(
        {
            key: ArrayRecord(dict(record)) if isinstance(record, ArrayRecord) else deepcopy(record)
            for key, record in records.items()
        }
    )


@contextmanager
def isolate_random_state(*key: int) -> Iterator[None]:
    """Seed the global random number generators from `key` in a block, then restore them.

    These are the generators of Python, NumPy and PyTorch on the CPU. Otherwise a client that seeds
    or draws would change which clients a strategy samples next.
    """
    seed = int(np.random.SeedSequence(key).generate_state(1)[0])
    with use_global_seed(seed):
        yield
