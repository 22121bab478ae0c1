"""Simulated SuperNodes of an in-process run: they run the ClientApp and keep its Context.

The nodes are isolated as processes would be: each node has its own random generators, and copies of
messages and contexts that share nothing mutable with the original. A real run serializes everything
that crosses from one side to the other. Here the immutable bytes of arrays are shared, so a copy
takes microseconds for models of any size.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import copy, deepcopy
from dataclasses import dataclass
from logging import getLogger

import numpy as np
from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Context,
    Error,
    Message,
    MetricRecord,
    RecordDict,
    UserConfig,
)
from flwr.clientapp import ClientApp

from fedlocal.flower.app_bundle import to_plain_config
from fedlocal.flower.flower_internals import set_id_from_content
from fedlocal.flower.wire_numbers import ErrorCode
from fedlocal.vectors.rng import use_global_seed

log = getLogger("flwr")

# Above 32 bits, like the ids of a real run, and never equal to a partition id.
FIRST_NODE_ID = 10_000_000_000
AnyRecord = ArrayRecord | ConfigRecord | MetricRecord


@dataclass
class InProcessNode:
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


def create_nodes(
    client_app: ClientApp,
    run_id: int,
    num_nodes: int,
    run_config: UserConfig,
    node_configs: Sequence[UserConfig] | None,
    seed: int,
) -> dict[int, InProcessNode]:
    """Create the simulated nodes of a run; return them by node id, in partition order.

    `node_configs` has additional config entries for each node, if any. `seed` seeds the global
    random number generators while a node handles a message.
    """
    if num_nodes < 1:
        raise ValueError(f"num_supernodes must be >= 1, got {num_nodes}")
    configs = [{}] * num_nodes if node_configs is None else node_configs
    if len(configs) != num_nodes:
        raise ValueError(f"{len(configs)} node_configs for {num_nodes} nodes; give one for each")
    nodes_by_id = {}
    for partition, config in enumerate(configs):
        config = {"partition-id": partition, "num-partitions": num_nodes, **config}
        context = create_context(run_id, FIRST_NODE_ID + partition, config, run_config)
        nodes_by_id[context.node_id] = InProcessNode(client_app, context, seed)
    return nodes_by_id


def create_context(
    run_id: int, node_id: int, node_config: UserConfig, run_config: UserConfig
) -> Context:
    """Return a Context with an empty state; validate both configurations as Flower would."""
    return Context(
        run_id, node_id, to_plain_config(node_config), RecordDict(), to_plain_config(run_config)
    )


def copy_message(message: Message) -> Message:
    """Return a copy of the message with its own metadata, content and error."""
    if not message.has_content():
        return deepcopy(message)
    # `deepcopy` fails on an ArrayRecord.
    empty = copy(message)
    empty.content = RecordDict()
    copied = deepcopy(empty)
    copied.content = copy_records(message.content)
    return copied


def copy_context(context: Context) -> Context:
    """Return a copy of the context with its own state and configurations."""
    return Context(
        context.run_id,
        context.node_id,
        dict(context.node_config),
        copy_records(context.state),
        dict(context.run_config),
        context.series_id,
    )


def copy_records(records: RecordDict) -> RecordDict:
    """Return an independent copy of a RecordDict; only the arrays' immutable bytes are shared."""
    return RecordDict({key: _copy_record(record) for key, record in records.items()})


def _copy_record(record: AnyRecord) -> AnyRecord:
    """Return an independent copy of a record; only the arrays' immutable bytes are shared."""
    # An ArrayRecord made from a dict holds new Arrays around the same bytes.
    return ArrayRecord(dict(record)) if isinstance(record, ArrayRecord) else deepcopy(record)


@contextmanager
def isolate_random_state(*key: int) -> Iterator[None]:
    """Seed the global random number generators from `key` in a block, then restore them.

    These are the generators of Python, NumPy and PyTorch on the CPU. Otherwise a client that seeds
    or draws would change which clients a strategy samples next.
    """
    seed = int(np.random.SeedSequence(key).generate_state(1)[0])
    with use_global_seed(seed):
        yield
