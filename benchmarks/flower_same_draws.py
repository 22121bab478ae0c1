"""Wrappers around the two halves of a Flower app, with which two runs of it can be compared.

Apps draw initial models, batches and clients from unseeded generators, and add models in the order
in which they arrive. With these wrappers a client's draws depend on its partition, the round and
the kind of the message only, and the server sees nodes and replies in the order of the partitions.
Each client writes the numbers that it receives and sends to a file.
"""

import hashlib
import os
import random
from collections.abc import Iterable
from pathlib import Path
from zlib import crc32

import numpy as np
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from fedlocal.flower.host.app_bundle import announce_end
from fedlocal.flower.user_app.inprocess import isolate_random_state

# Environment variable: the folder of the files.
FOLDER = "FLOWER_EXAMPLES_MESSAGES"
WHICH = "query.which_partition"


class SameClient(ClientApp):
    """ClientApp with draws that are the same in every run."""

    def __init__(self, app: ClientApp) -> None:
        super().__init__()
        self._app = app

    def __call__(self, message: Message, context: Context) -> Message:
        partition, about = int(context.node_config["partition-id"]), message.metadata
        if about.message_type == WHICH:
            found = MetricRecord({"partition": partition})
            return Message(RecordDict({"which": found}), reply_to=message)
        received = _numbers(message.content)
        with isolate_random_state(
            partition, crc32(f"{about.message_type} {about.group_id}".encode())
        ):
            reply = self._app(message, context)
        with open(Path(os.environ[FOLDER], str(partition)), "a", encoding="utf-8") as file:
            file.write(f"{received} {_numbers(reply.content)}\n")
        return reply


class SameServer(ServerApp):
    """ServerApp with draws that are the same in every run."""

    def __init__(self, app: ServerApp) -> None:
        super().__init__()
        self._app = app

    def __call__(self, grid: Grid, context: Context) -> None:
        with announce_end(), isolate_random_state(0):
            self._app(OrderedGrid(grid), context)


class OrderedGrid(Grid):
    """Grid that returns nodes, and replies to messages sent together, by partition."""

    def __init__(self, grid: Grid) -> None:
        self._grid, self._sent = grid, 0
        asked = [Message(RecordDict(), node, WHICH) for node in grid.get_node_ids()]
        self._partitions = {
            reply.metadata.src_node_id: reply.content["which"]["partition"]
            for reply in grid.send_and_receive(asked)
        }

    def set_run(self, run):
        self._grid.set_run(run)

    @property
    def run(self):
        return self._grid.run

    def create_message(self, *given, **options):
        return self._grid.create_message(*given, **options)

    def get_node_ids(self) -> list[int]:
        # Strategies sample clients next. Flower's heartbeat, another thread of the ServerApp's
        # process on the engine, draws from the same generator.
        random.seed(self._sent)
        return sorted(self._partitions, key=self._partitions.__getitem__)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        self._sent += 1
        return self._grid.push_messages(messages)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        return self._grid.pull_messages(message_ids)

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        self._sent += 1
        replies = self._grid.send_and_receive(messages, timeout=timeout)
        return sorted(replies, key=lambda reply: self._partitions[reply.metadata.src_node_id])


def _numbers(records: RecordDict) -> str:
    """Return a digest of all arrays and metrics, and their Euclidean norm."""
    every = [array for record in records.array_records.values() for array in record.values()]
    metrics = [np.asarray(m) for record in records.metric_records.values() for m in record.values()]
    content = b"".join([*(array.data for array in every), *(m.tobytes() for m in metrics)])
    # Other arrays hold compressed messages.
    plain = [array.numpy() for array in every if array.stype == "numpy.ndarray"]
    norm = sum(float(np.square(one, dtype=float).sum()) for one in [*plain, *metrics]) ** 0.5
    return f"{hashlib.sha256(content).hexdigest()[:16]} {norm!r}"
