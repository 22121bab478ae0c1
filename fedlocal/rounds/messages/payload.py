"""Serialize uploads and broadcasts to exactly the bytes that the ledger counts.

Personal parameters are never sent: `objective/network/model.py` splits them off at construction.
"""

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.messages.formats import (
    MessageFormat,
    draw_compression_randomness,
    get_auxiliary_broadcast,
    get_upload_body,
)
from fedlocal.rounds.messages.packing import Header, pack, unpack
from fedlocal.rounds.run_state import Broadcast, RoundPlan, RunState, Upload, select_global_models
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.compress.shifted import apply_compressed_broadcast, build_client_downlink_state
from fedlocal.vectors.rng import Purpose
from fedlocal.vectors.trees import Tree, is_present, take, tree_map


def check_flower_supports_strategy(sim: Simulation) -> None:
    """Raise ValueError if the strategy needs messages that the Flower runtime does not support.

    Unsupported are requests for models in the middle of a round, and for losses before the
    sampling. Requests for gradients before the local steps are supported, unless the server
    averages the model's buffers.
    """
    strategy = sim.strategy
    if strategy.mixing.polls:
        raise ValueError(
            f"{strategy.mixing} requests models in the middle of a round, which is not supported on"
            " Flower; use runtime=vmapped or runtime=loop"
        )
    if sim.strategy.sampling.polls:
        raise ValueError(
            f"{strategy.sampling} asks clients for a loss before the round, which is not supported"
            " on Flower; use sampling.losses=last, or runtime=vmapped"
        )
    if strategy.correction.needs_gradient_exchange and is_present(sim.averaged_buffers):
        raise ValueError(
            f"{strategy.correction} asks for gradients before the round, in messages without the"
            " model's buffers; on Flower use buffers=personal, buffers=frozen, or GroupNorm"
        )


def pack_upload(
    message_format: MessageFormat, upload: Upload, header: Header, dtype: torch.dtype
) -> bytes:
    """Serialize one client's upload to bytes, with its training loss written into the header.

    `message_format` is the run's upload format, and `dtype` is the dtype of the model.
    """
    header = header._replace(loss=float(upload.loss))
    return pack(header, get_upload_body(upload), message_format.layout, dtype)


def unpack_upload(
    form: MessageFormat, data: bytes, client: int, plan: RoundPlan, like: Tensor
) -> Upload:
    """Deserialize one client's upload, and check that it answers the planned round.

    `form` is the run's upload format, and `like` a tensor with the model's dtype and device.

    Raises:
        ValueError: The message has an unexpected format, sender, round or number of local steps.
    """
    header, (message, reports) = unpack_checked_message(form, data, client, plan.round_index, like)
    wanted = int(plan.steps[plan.members == client][0])
    if header.steps != wanted:
        raise ValueError(f"an upload after {wanted} local steps was expected, got {header.steps}")
    loss = like.new_tensor(header.loss, dtype=torch.promote_types(like.dtype, torch.float32))
    inner, correction, *others = reports
    return Upload(message, inner, correction, loss, *others)


def pack_broadcast(
    sim: Simulation, state: RunState, model_index: int, send_full_model: bool
) -> bytes:
    """Serialize the server's message to the clients that start from one global model.

    The message also carries the server's other broadcast values, such as control variates.
    `model_index` is 0 if all clients share one model. Without `send_full_model`, the message holds
    the model's encoded change since the last round.
    """
    server = state.server
    formats = sim.messages
    controls = get_auxiliary_broadcast(server, model_index)
    header = Header(model_index, state.round_index)
    if send_full_model:
        model = select_global_models(
            server.anchor, torch.tensor([model_index], device=sim.start.device)
        )[0]
        receiver_copy = build_client_downlink_state(
            sim.strategy.downlink, model, take(server.downlink, 0)
        )
        return pack(header, (receiver_copy, controls), formats.whole.layout, sim.start.dtype)
    change = take(state.broadcast, model_index)
    return pack(header, (change, controls), formats.change.layout, sim.start.dtype)


def unpack_broadcast(
    sim: Simulation, data: bytes, model_index: int, round_index: int, previous_model: Tree | None
) -> Broadcast:
    """Deserialize the server's message on a client, and reconstruct the global model from it.

    The message of `pack_broadcast` must be for this global model and round. If it holds only the
    model's change, `previous_model` is the client's copy of last round's model, [P]; else None.
    """
    like = sim.start
    formats = sim.messages
    if previous_model is None:
        _, (model, controls) = unpack_checked_message(
            formats.whole, data, model_index, round_index, like
        )
        return Broadcast(model, *controls)
    _, (message, controls) = unpack_checked_message(
        formats.change, data, model_index, round_index, like
    )
    downlink = sim.strategy.downlink
    rows = np.array([model_index])
    noise = draw_compression_randomness(
        downlink, Purpose.DOWNLINK, rows, round_index - 1, sim.seed, like
    )
    return Broadcast(
        apply_compressed_broadcast(downlink, previous_model, message, noise[0]), *controls
    )


def pack_model(
    message_format: MessageFormat, model: Tensor, client: int, round_index: int
) -> bytes:
    """Serialize a client's flat parameters [P] without compression, for the server to evaluate."""
    return pack(Header(client, round_index), model, message_format.layout, model.dtype)


def unpack_model(
    message_format: MessageFormat, data: bytes, client: int, round_index: int, like: Tensor
) -> Tensor:
    """Deserialize a client's flat parameters [P] from the bytes that `pack_model` produced.

    `like` is a tensor with the model's dtype and device.

    Raises:
        ValueError: The message does not match `message_format`, `client` or `round_index`.
    """
    _, model = unpack_checked_message(message_format, data, client, round_index, like)
    return model


def unpack_checked_message(
    message_format: MessageFormat, data: bytes, sender: int, round_index: int, like: Tensor
) -> tuple[Header, Tree]:
    """Deserialize a message, check its sender and round, and return its header and tensors.

    The tensors get the shapes and dtypes that the format `message_format` prescribes. `like` is a
    tensor with the model's dtype and device.

    Raises:
        ValueError: The message does not match `message_format`, `sender` or `round_index`.
    """
    header, tree = unpack(data, message_format.layout, like.dtype)
    if (header.client, header.round_index) != (sender, round_index):
        raise ValueError(
            f"a message of {sender} in round {round_index} was expected, got one of"
            f" {header.client} in round {header.round_index}"
        )

    def match_sample(values: Tensor, sample: Tensor) -> Tensor:
        return values.reshape(sample.shape).to(sample.dtype).to(like.device)

    return header, tree_map(match_sample, tree, message_format.sample)
