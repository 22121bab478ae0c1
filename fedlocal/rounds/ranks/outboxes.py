"""Send the encoded messages of a rank's clients to all ranks, as tensors or packed into bits."""

import struct
from collections.abc import Callable, Iterator
from itertools import chain, starmap
from math import ceil

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.ranks.group import Ranks
from fedlocal.rounds.ranks.message_sizes import (
    measure_rank_message_size,
    try_pack_losslessly,
    unpack_messages,
)
from fedlocal.rounds.round_setup import RoundSetup
from fedlocal.rounds.runtime_interface import argsort_by_most_steps
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.running_sums import count_rows_per_block
from fedlocal.vectors.stacking import RowReorderBuffer, StackBuilder
from fedlocal.vectors.trees import Tree, concatenate, leaves, tree_map, unflatten_like

# Waits for the messages of all ranks, and yields them in the same blocks on every rank: their
# indices in the cohort, [n], and their tensors, [n, ...].
MessageReceiver = Callable[[], Iterator[tuple[IntArray, Tree]]]
# Precedes a block of messages: whether it is packed, and its length.
_PREFIX = struct.Struct("<?Q")


class TensorOutbox:
    """Collects the encoded updates of this rank's clients, and all-gathers them as plain tensors.

    It is used where bit packing would not shorten the updates or would change them, and where the
    copy to the CPU that packing needs would take longer than the transfer.
    """

    def __init__(self, ranks: Ranks, shares: list[IntArray]) -> None:
        self._ranks = ranks
        self._shares = shares
        self._stack = StackBuilder(len(ranks.select_rows(shares)))

    def put(self, rows: IntArray, messages: Tree) -> None:
        """Add the messages [n, ...] that have these indices in this rank's share."""
        self._stack.put(rows, messages)

    def send(self) -> MessageReceiver:
        """Start the transfer, on all ranks together; return a function that waits for it."""
        wait = self._ranks.start_gathering_rows(self._stack.rows, self._shares)
        everyone = np.arange(sum(map(len, self._shares)))
        return lambda: iter([(everyone, wait())])


class PackedOutbox:
    """Collects the compressed updates of this rank's clients, and all-gathers them bit-packed.

    To bound memory, updates are packed as their clients finish, and unpacked a block of clients at
    a time.
    """

    def __init__(
        self, sim: RoundSetup, ranks: Ranks, shares: list[IntArray], steps: IntArray
    ) -> None:
        self._ranks = ranks
        self._sim = sim
        self._sample, _ = sim.messages.upload.sample
        self._block_size = count_rows_per_block(len(sim.start))
        # Each rank packs its messages in the order in which its clients train.
        self._orders = [share[argsort_by_most_steps(steps[share])] for share in shares]
        self._blocks = RowReorderBuffer(
            argsort_by_most_steps(steps[shares[ranks.rank]]), self._block_size
        )
        self._payload = bytearray()
        # The block that this rank has packed last, which it need not unpack again.
        self._last_block: Tree = ()
        # Blocks that packing would change. Their tensors follow the payloads.
        self._unpackable: list[Tree] = []

    def put(self, rows: IntArray, messages: Tree) -> None:
        """Add the messages [n, ...] that have these indices in this rank's share."""
        if len(self._orders[self._ranks.rank]) == 0:
            return
        for places, block in self._blocks.add_and_pop_blocks(rows, messages):
            self._payload += self._serialize(block, len(places))

    def send(self) -> MessageReceiver:
        """Start the transfer, on all ranks together; return a function that waits for it."""
        lengths = self._measure_payloads()
        if lengths is not None:
            self._payload += bytes(lengths[self._ranks.rank] - len(self._payload))
        payload = torch.from_numpy(np.frombuffer(self._payload, np.uint8))
        wait = self._ranks.start_gathering_bytes(payload, lengths)

        def receive() -> Iterator[tuple[IntArray, Tree]]:
            blocks = chain.from_iterable(starmap(self._read_blocks, enumerate(wait())))
            if sum(map(len, self._orders)) > self._block_size:
                return blocks
            # Decoding a few short messages takes hardly longer than decoding one.
            places, messages = zip(*blocks, strict=True)
            return iter([(np.concatenate(places), concatenate([*messages]))])

        return receive

    def _measure_payloads(self) -> list[int] | None:
        """Return each rank's padded length, which saves an exchange; None if lengths vary."""
        size = self._sim.once(measure_rank_message_size)
        if size.shortest < size.longest:
            return None
        counts = map(len, self._orders)
        return [
            count * size.longest + ceil(count / self._block_size) * _PREFIX.size for count in counts
        ]

    def _serialize(self, messages: Tree, count: int) -> bytes:
        """Return a packed block with its prefix; only the prefix if packing changes a value."""
        if forms := try_pack_losslessly(self._sim, messages, count):
            packed, self._last_block = forms
            return _PREFIX.pack(True, len(packed)) + packed
        self._unpackable.append(tree_map(lambda tensor: tensor.cpu().clone(), messages))
        return _PREFIX.pack(False, 0)

    def _read_blocks(self, rank: int, payload: Tensor) -> Iterator[tuple[IntArray, Tree]]:
        """Unpack a rank's payload; yield each block's indices in the cohort and its messages."""
        order = self._orders[rank]
        is_local = rank == self._ranks.rank
        data = payload.cpu().numpy().data
        end = 0
        for first in range(0, len(order), self._block_size):
            indices = order[first : first + self._block_size]
            is_packed, length = _PREFIX.unpack_from(data, end)
            start = end + _PREFIX.size
            end = start + length
            if not is_packed:
                sent = self._unpackable.pop(0) if is_local else ()
                messages = unflatten_like(
                    self._sample, self._ranks.transfer_tensors([*leaves(sent)], rank, target=None)
                )
            elif is_local and indices[-1] == order[-1]:
                messages = self._last_block
            else:
                messages = unpack_messages(self._sim, data[start:end], len(indices))
            yield indices, tree_map(lambda tensor: tensor.to(self._sim.start.device), messages)


def create_outbox(
    sim: RoundSetup, ranks: Ranks, indices_by_rank: list[IntArray], steps: IntArray
) -> TensorOutbox | PackedOutbox:
    """Create the object that collects this rank's encoded updates and sends them to all ranks.

    It serves one round, and bit-packs the updates if that shortens them without loss, unless the
    ranks keep their updates on the device.

    Args:
        sim: The run.
        ranks: The process group.
        indices_by_rank: For each rank, the indices in the cohort of the clients that it trains.
        steps: Number of local steps of each client in the cohort, [S].
    """
    if not ranks.keeps_updates_on_device and sim.once(measure_rank_message_size).is_packed:
        return PackedOutbox(sim, ranks, indices_by_rank, steps)
    return TensorOutbox(ranks, indices_by_rank)
