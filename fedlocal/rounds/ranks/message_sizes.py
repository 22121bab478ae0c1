"""The length with which a client's message travels between ranks, packed or as tensors."""

from contextlib import suppress
from typing import NamedTuple

import numpy as np
import torch

from fedlocal.rounds.cohort import draw_uplink_noise
from fedlocal.rounds.messages.packing import (
    OVERHEAD,
    count_message_bytes,
    count_optional_bytes,
    pack_rows,
    unpack_rows,
)
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.custom import find_custom_components
from fedlocal.vectors.trees import Tree, expand, leaves, tree_map


class MessageSize(NamedTuple):
    """The size of one client's encoded update between ranks, without the accompanying reports.

    Attributes:
        shortest: Bytes without the message's optional parts.
        longest: Bytes with all optional parts.
        is_packed: Whether the message is bit-packed by its layout; otherwise its tensors are sent.
        fits_layout: False if packing would shorten the message, but change its values.
    """

    shortest: int
    longest: int
    is_packed: bool
    fits_layout: bool = True


def measure_message(sim: Simulation) -> MessageSize:
    """Return the length of the run's messages between ranks."""
    sample, _ = sim.messages.upload.sample
    layout, _ = sim.messages.upload.layout
    unpacked = sum(tensor.nbytes for tensor in leaves(sample))
    longest = count_message_bytes(layout, sim.start.dtype) - OVERHEAD
    shortest = longest - count_optional_bytes(layout, sim.start.dtype)
    if unpacked <= shortest:
        return MessageSize(unpacked, unpacked, is_packed=False)
    if find_custom_components(sim.strategy.uplink) and not _can_pack_probe(sim):
        return MessageSize(unpacked, unpacked, is_packed=False, fits_layout=False)
    return MessageSize(shortest, longest, is_packed=True)


def pack_exactly(sim: Simulation, messages: Tree, count: int) -> tuple[bytes, Tree] | None:
    """Bit-pack `count` messages: return the bytes and the unpacked messages, or None if lossy.

    The codes of a diverged update may not fit their fields, and a user's compressor may declare
    fewer bits than its tensors need.
    """
    layout, _ = sim.messages.upload.layout
    messages = tree_map(lambda tensor: tensor.cpu(), messages)
    with suppress(ValueError, TypeError), np.errstate(invalid="ignore"):
        packed = pack_rows(messages, layout, sim.start.dtype, count)
        restored = unpack_messages(sim, memoryview(packed), count)
        if all(leaves(tree_map(torch.equal, messages, restored))):
            return packed, restored
    return None


def unpack_messages(sim: Simulation, data: memoryview, count: int) -> Tree:
    """Unpack `count` messages from the bytes of `pack_exactly` into tensors on the CPU."""
    sample, _ = sim.messages.upload.sample
    layout, _ = sim.messages.upload.layout
    return unpack_rows(data, layout, sample, sim.start.dtype, count)


def _can_pack_probe(sim: Simulation) -> bool:
    """Return whether the encoding of a synthetic update survives bit packing unchanged."""
    try:
        message = _encode_probe(sim)
    except Exception:
        # A user's compressor may accept only real updates, whose messages are checked anyway.
        return True
    return pack_exactly(sim, message, 1) is not None


def _encode_probe(sim: Simulation) -> Tree:
    """Return the message [1, ...] of a fixed update with both signs and many magnitudes."""
    uplink = sim.strategy.uplink
    update = torch.arange(1, len(sim.start) + 1).sin().to(sim.start)
    (noise,) = draw_uplink_noise(sim, 0, np.array([0]))
    one = update.new_ones(())
    with sim.watch.trial(reports=False):
        message, _ = uplink.encode(update, uplink.observe(uplink.init(sim.start), one, one), noise)
    return expand(message, 1)
