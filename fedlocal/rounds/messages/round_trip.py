"""Send the real messages of users' compressors through packing and unpacking, in checked rounds.

A run in one process hands tensors over and counts the bytes that their layout declares. That count
is right only if the bytes would give the same tensors back. The test reads the messages on the
host, so it is left out in the other rounds, and for fedlocal's own compressors.
"""

from typing import Literal

import torch
from torch import Tensor

from fedlocal.rounds.client.monitors import find_last_trace_check_round
from fedlocal.rounds.interfaces import RoundSetup
from fedlocal.rounds.messages.formats import SummedMessages
from fedlocal.rounds.messages.packing import pack_stacked_messages, unpack_stacked_messages
from fedlocal.rounds.run_state import Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.component import find_custom_components
from fedlocal.utils.checks import HookError
from fedlocal.vectors.rows import unwrap_shared_rows
from fedlocal.vectors.trees import Tree, is_present, leaves, take, tree_map

Link = Literal["uplink", "downlink"]


def check_uploads_survive_packing(sim: RoundSetup, round_index: int, uploads: Upload) -> None:
    """Raise HookError if, in a checked round, packing would change an upload [S, ...].

    Summed uploads were checked while they were added.
    """
    if _is_due(sim, "uplink", round_index) and not isinstance(uploads.message, SummedMessages):
        _check_round_trip(sim, "uplink", round_index, uploads.message, uploads.loss)


def check_broadcasts_survive_packing(sim: RoundSetup, round_index: int, messages: Tree) -> None:
    """Raise HookError if, in a checked round, packing would change a broadcast [A, ...]."""
    is_due = _is_due(sim, "downlink", round_index)
    if is_due and sim.messages.can_send_deltas and is_present(messages):
        _check_round_trip(sim, "downlink", round_index, unwrap_shared_rows(messages))


def _is_due(sim: RoundSetup, link: Link, round_index: int) -> bool:
    """Return whether a round is a checked one, and the link has a user's compressor."""
    number = round_index + 1
    is_last = isinstance(sim, Simulation) and number == sim.rounds
    is_checked = is_last or find_last_trace_check_round(number) == number
    return is_checked and bool(find_custom_components(getattr(sim.strategy, link)))


def _check_round_trip(
    sim: RoundSetup, link: Link, round_index: int, messages: Tree, losses: Tree = ()
) -> None:
    """Raise HookError unless stacked messages come back from their bytes as they are.

    A message is left to the divergence guard if its sender's loss or any of its values is not
    finite, since its codes are then arbitrary.
    """
    messages, losses = tree_map(lambda tensor: tensor.cpu(), (messages, losses))
    tensors: list[Tensor] = [*leaves((messages, losses))]
    if not tensors:
        return
    rows = [one.isfinite().unsqueeze(-1).flatten(1).all(1) for one in tensors]
    is_finite = torch.stack(rows).all(0)
    messages = take(messages, is_finite)
    count = int(is_finite.sum())
    form = sim.messages.upload if link == "uplink" else sim.messages.change
    (sample, _), (layout, _) = form.sample, form.layout
    names = (type(one).__name__ for one in find_custom_components(getattr(sim.strategy, link)))
    place = f"{link}={'+'.join(dict.fromkeys(names))} in round {round_index + 1}"
    try:
        data = pack_stacked_messages(messages, layout, sim.start.dtype, count)
        restored = unpack_stacked_messages(memoryview(data), layout, sample, sim.start.dtype, count)
    except ValueError as error:
        raise HookError(f"{place}: {error}") from error
    if not all(leaves(tree_map(torch.equal, messages, restored))):
        raise HookError(
            f"{place}: a message changes when it is packed as its layout declares; give integers a"
            f" Field with bits, encode other values as {sim.start.dtype}, and fill an"
            " OptionalField with zeros if its flag is 0"
        )
