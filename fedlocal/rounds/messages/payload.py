"""Serialize uploads and broadcasts to exactly the bytes that the ledger counts.

Personal parameters are never sent: `objective/network/model.py` splits them off at construction.
"""

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.messages.formats import (
    MessageFormat,
    draw_link_noise,
    get_server_controls,
    get_upload_body,
)
from fedlocal.rounds.messages.packing import Header, pack, unpack
from fedlocal.rounds.run_state import Broadcast, RoundPlan, RunState, Upload, select_global_models
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.compress.shifted import build_receiver_copy, update_receiver_copy
from fedlocal.vectors.rng import Purpose
from fedlocal.vectors.trees import Tree, is_present, take, tree_map


def check_flower_messages(sim: Simulation) -> None:
    """Raise ValueError if the strategy needs messages that the Flower runtime does not support.

    The exchange of gradients (`Correction.needs_gradient_exchange`) exists on Flower.
    """
    strategy = sim.strategy
    if strategy.mixing.polls:
        raise ValueError(
            f"{strategy.mixing} requests models in the middle of a round, which is not supported on"
            " Flower; use runtime=vmapped or runtime=loop"
        )
    if sim.hooks.polls_losses:
        raise ValueError(
            f"{strategy.sampling} asks clients for a loss before the round, which is not supported"
            " on Flower; use sampling.losses=last, or runtime=vmapped"
        )
    if strategy.correction.needs_gradient_exchange and is_present(sim.averaged_buffers):
        raise ValueError(
            f"{strategy.correction} asks for gradients before the round, in messages without the"
            " model's buffers; on Flower use buffers=personal, buffers=frozen, or GroupNorm"
        )


def pack_upload(form: MessageFormat, upload: Upload, header: Header, dtype: torch.dtype) -> bytes:
    """Pack one client's upload; its loss goes into the header."""
    header = header._replace(loss=float(upload.loss))
    return pack(header, get_upload_body(upload), form.layout, dtype)


def unpack_upload(
    form: MessageFormat, data: bytes, client: int, plan: RoundPlan, like: Tensor
) -> Upload:
    """Unpack an upload packed by `pack_upload`.

    Raises:
        ValueError: Another format, client or round.
    """
    header, (message, reports) = unpack_checked_message(form, data, client, plan.round_index, like)
    wanted = int(plan.steps[plan.members == client][0])
    if header.steps != wanted:
        raise ValueError(f"an upload after {wanted} local steps was expected, got {header.steps}")
    loss = like.new_tensor(header.loss, dtype=torch.promote_types(like.dtype, torch.float32))
    inner, correction, *others = reports
    return Upload(message, inner, correction, loss, *others)


def pack_broadcast(sim: Simulation, state: RunState, row: int, whole: bool) -> bytes:
    """Pack the broadcast of one global model: in full, or as its change since the last round."""
    server = state.server
    formats = sim.messages
    controls = get_server_controls(server, row)
    header = Header(row, state.round_index)
    if whole:
        model = select_global_models(server.anchor, torch.tensor([row], device=sim.start.device))[0]
        receiver_copy = build_receiver_copy(sim.strategy.downlink, model, take(server.downlink, 0))
        return pack(header, (receiver_copy, controls), formats.whole.layout, sim.start.dtype)
    change = take(state.broadcast, row)
    return pack(header, (change, controls), formats.change.layout, sim.start.dtype)


def unpack_broadcast(
    sim: Simulation, data: bytes, row: int, round_index: int, previous: Tree | None
) -> Broadcast:
    """Unpack a broadcast; its model is the receiver's copy of the global model `row`, [P].

    Args:
        sim: The run.
        data: The result of `pack_broadcast`.
        row: Index of the global model.
        round_index: The round that begins.
        previous: Last round's model, [P], if the message is a delta; None if it is a full model.
    """
    like = sim.start
    formats = sim.messages
    if previous is None:
        _, (model, controls) = unpack_checked_message(formats.whole, data, row, round_index, like)
        return Broadcast(model, *controls)
    _, (message, controls) = unpack_checked_message(formats.change, data, row, round_index, like)
    downlink = sim.strategy.downlink
    rows = np.array([row])
    noise = draw_link_noise(downlink, Purpose.DOWNLINK, rows, round_index - 1, sim.seed, like)
    return Broadcast(update_receiver_copy(downlink, previous, message, noise[0]), *controls)


def pack_model(form: MessageFormat, model: Tensor, client: int, round_index: int) -> bytes:
    """Pack a client's uncompressed model [P], for the evaluation."""
    return pack(Header(client, round_index), model, form.layout, model.dtype)


def unpack_model(
    form: MessageFormat, data: bytes, client: int, round_index: int, like: Tensor
) -> Tensor:
    """Unpack a model [P] packed by `pack_model`.

    Raises:
        ValueError: Another format, client or round.
    """
    _, model = unpack_checked_message(form, data, client, round_index, like)
    return model


def unpack_checked_message(
    form: MessageFormat, data: bytes, sender: int, round_index: int, like: Tensor
) -> tuple[Header, Tree]:
    """Return header and tensors of a message, in the shapes and dtypes of its format.

    Raises:
        ValueError: Another format, sender or round.
    """
    header, tree = unpack(data, form.layout, like.dtype)
    if (header.client, header.round_index) != (sender, round_index):
        raise ValueError(
            f"a message of {sender} in round {round_index} was expected, got one of"
            f" {header.client} in round {header.round_index}"
        )

    def match_sample(values: Tensor, sample: Tensor) -> Tensor:
        return values.reshape(sample.shape).to(sample.dtype).to(like.device)

    return header, tree_map(match_sample, tree, form.sample)
