"""The length with which a client's message travels between ranks, packed or as tensors."""

from contextlib import suppress
from typing import NamedTuple

import numpy as np
import torch

from fedlocal.rounds.cohort import draw_uplink_randomness
from fedlocal.rounds.messages.packing import (
    OVERHEAD,
    count_message_bytes,
    count_optional_bytes,
    pack_stacked_messages,
    unpack_stacked_messages,
)
from fedlocal.rounds.round_setup import RoundSetup
from fedlocal.slots.custom import find_custom_components
from fedlocal.vectors.trees import Tree, expand, leaves, tree_map


class MessageSize(NamedTuple):
    """The size of one client's compressed update when distributed ranks send it to each other.

    Other uploaded values, such as control variates, are not included.

    Attributes:
        shortest: Bytes without the fields that the compressor sends only in some rounds.
        longest: Bytes with all fields.
        is_packed: Whether the update is packed into the bit widths that its compressor declares;
            otherwise its tensors are sent as they are.
        fits_layout: False if packing would shorten the message, but change its values.
    """

    shortest: int
    longest: int
    is_packed: bool
    fits_layout: bool = True


def measure_rank_message_size(sim: RoundSetup) -> MessageSize:
    """Measure the bytes in which distributed ranks send one client's compressed update.

    This also decides whether updates are bit-packed: only if that shortens them and keeps their
    values.
    """
    sample, _ = sim.messages.upload.sample
    layout, _ = sim.messages.upload.layout
    unpacked = sum(tensor.nbytes for tensor in leaves(sample))
    longest = count_message_bytes(layout, sim.start.dtype) - OVERHEAD
    shortest = longest - count_optional_bytes(layout, sim.start.dtype)
    if unpacked <= shortest:
        return MessageSize(unpacked, unpacked, is_packed=False)
    if find_custom_components(sim.strategy.uplink) and not _passes_bit_packing_test(sim):
        return MessageSize(unpacked, unpacked, is_packed=False, fits_layout=False)
    return MessageSize(shortest, longest, is_packed=True)


def try_pack_losslessly(
    sim: RoundSetup, messages: Tree, num_clients: int
) -> tuple[bytes, Tree] | None:
    """Bit-pack the clients' compressed updates, and verify that no value is changed.

    The codes of a diverged update may not fit their fields, and a user's compressor may declare
    fewer bits than its tensors need.

    Returns:
        The packed bytes, and the updates as unpacked from these bytes; None if packing fails or
        changes a value.
    """
    layout, _ = sim.messages.upload.layout
    messages = tree_map(lambda tensor: tensor.cpu(), messages)
    with suppress(ValueError, TypeError), np.errstate(invalid="ignore"):
        packed = pack_stacked_messages(messages, layout, sim.start.dtype, num_clients)
        restored = unpack_messages(sim, memoryview(packed), num_clients)
        if all(leaves(tree_map(torch.equal, messages, restored))):
            return packed, restored
    return None


def unpack_messages(sim: RoundSetup, data: memoryview, count: int) -> Tree:
    """Unpack the bit-packed compressed updates of `count` clients into CPU tensors [count, ...]."""
    sample, _ = sim.messages.upload.sample
    layout, _ = sim.messages.upload.layout
    return unpack_stacked_messages(data, layout, sample, sim.start.dtype, count)


def _passes_bit_packing_test(sim: RoundSetup) -> bool:
    """Return False if bit packing fails on, or alters, a compressed test update; else True.

    This tests the bit widths that a user's compressor declares. If the compressor cannot encode
    the test update, the test counts as passed, because real updates are verified anyway.
    """
    try:
        message = _compress_test_update(sim)
    except Exception:
        # A user's compressor may accept only real updates, whose messages are checked anyway.
        return True
    return try_pack_losslessly(sim, message, 1) is not None


def _compress_test_update(sim: RoundSetup) -> Tree:
    """Compress a fixed synthetic update with the run's uplink compressor, to test bit packing.

    The update has both signs and many magnitudes. The result is a batch of one message, [1, ...].
    """
    uplink = sim.strategy.uplink
    update = torch.arange(1, len(sim.start) + 1).sin().to(sim.start)
    (noise,) = draw_uplink_randomness(sim, 0, np.array([0]))
    one = update.new_ones(())
    with sim.watch.trial(reports=False):
        message, _ = uplink.encode(update, uplink.observe(uplink.init(sim.start), one, one), noise)
    return expand(message, 1)
