"""Send the encoded messages of a rank's clients to all ranks, as tensors or packed into bits."""

import pickle
import struct
from collections.abc import Callable, Iterator

import numpy as np
import torch

from fedlocal.rounds.ranks.group import Ranks
from fedlocal.rounds.ranks.message_sizes import measure_message, pack_exactly, unpack_messages
from fedlocal.rounds.runtime_interface import longest_first
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.running_sums import rows_per_block
from fedlocal.vectors.stacking import Blocks, Stack
from fedlocal.vectors.trees import Tree, leaves, like, tree_map

# Waits for the messages of all ranks, and yields them in the same blocks on every rank: their
# indices in the cohort, [n], and their tensors, [n, ...].
Receive = Callable[[], Iterator[tuple[IntArray, Tree]]]
# Precedes a block of messages: whether it is packed, and its length.
_PREFIX = struct.Struct("<?Q")


class TensorOutbox:
    """Sends messages that packing would not shorten, without moving them to the host."""

    def __init__(self, ranks: Ranks, shares: list[IntArray]) -> None:
        self._ranks = ranks
        self._shares = shares
        self._stack = Stack(len(ranks.select_rows(shares)))

    def put(self, rows: IntArray, messages: Tree) -> None:
        """Add the messages [n, ...] that have these indices in this rank's share."""
        self._stack.put(rows, messages)

    def send(self) -> Receive:
        """Start the transfer; all ranks must call this together."""
        wait = self._ranks.start_gathering_rows(self._stack.rows, self._shares)
        everyone = np.arange(sum(map(len, self._shares)))
        return lambda: iter([(everyone, wait())])


class PackedOutbox:
    """Packs messages as they arrive, and unpacks one block at a time; see `TensorOutbox`."""

    def __init__(
        self, sim: Simulation, ranks: Ranks, shares: list[IntArray], steps: IntArray
    ) -> None:
        self._ranks = ranks
        self._sim = sim
        self._sample, _ = sim.messages.upload.sample
        self._width = rows_per_block(len(sim.start))
        # Each rank packs its messages in the order in which its clients train.
        self._orders = [share[longest_first(steps[share])] for share in shares]
        self._blocks = Blocks(longest_first(steps[shares[ranks.rank]]), self._width)
        self._payload = bytearray()

    def put(self, rows: IntArray, messages: Tree) -> None:
        """See `TensorOutbox.put`."""
        if len(self._orders[self._ranks.rank]) == 0:
            return
        for places, block in self._blocks.completed_by(rows, messages):
            self._payload += self._serialize(block, len(places))

    def send(self) -> Receive:
        """See `TensorOutbox.send`."""
        payload = torch.from_numpy(np.frombuffer(self._payload, np.uint8))
        wait = self._ranks.start_gathering_bytes(payload)

        def receive() -> Iterator[tuple[IntArray, Tree]]:
            for order, data in zip(self._orders, wait(), strict=True):
                yield from self._read_blocks(order, data.cpu().numpy().data)

        return receive

    def _serialize(self, messages: Tree, count: int) -> bytes:
        """Return a block with its prefix. It is packed only if that keeps every value."""
        packed = pack_exactly(self._sim, messages, count)
        if packed is not None:
            return _PREFIX.pack(True, len(packed)) + packed
        # A pickled view would include all of its storage.
        pickled = pickle.dumps([tensor.cpu().clone() for tensor in leaves(messages)])
        return _PREFIX.pack(False, len(pickled)) + pickled

    def _read_blocks(self, order: IntArray, data: memoryview) -> Iterator[tuple[IntArray, Tree]]:
        end = 0
        for first in range(0, len(order), self._width):
            places = order[first : first + self._width]
            is_packed, length = _PREFIX.unpack_from(data, end)
            start = end + _PREFIX.size
            end = start + length
            if is_packed:
                messages = unpack_messages(self._sim, data[start:end], len(places))
            else:
                messages = like(self._sample, pickle.loads(data[start:end]))
            yield places, tree_map(lambda tensor: tensor.to(self._sim.start.device), messages)


def create_outbox(
    sim: Simulation, ranks: Ranks, shares: list[IntArray], steps: IntArray
) -> TensorOutbox | PackedOutbox:
    """Return the outbox of a round.

    Args:
        sim: The run.
        ranks: The ranks.
        shares: Indices in the cohort of each rank's members.
        steps: Local steps of all members, [S].
    """
    if sim.once(measure_message).is_packed:
        return PackedOutbox(sim, ranks, shares, steps)
    return TensorOutbox(ranks, shares)
