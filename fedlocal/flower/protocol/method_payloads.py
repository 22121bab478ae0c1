"""Serialize a `fedlocal.Method`'s messages, updates and scores for Flower, without pickle.

A payload has a checksum, the length of a header in JSON, that header, and tensors as safetensors. A
tensor's key is its position. A complex tensor is stored as pairs of reals under a key with the
suffix "j", because safetensors has no complex128.
"""

import json
import struct
import zlib
from collections.abc import Mapping
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from fedlocal.methods.evaluation import convert_scores_to_floats
from fedlocal.methods.packing import Packed, copy_tensor, unpack_view
from fedlocal.methods.participants import convert_metric_to_float, to_column_name
from fedlocal.methods.protocol import SCHEDULED_STEPS, TAKEN_BATCHES
from fedlocal.methods.simulation import SetScores, Update
from fedlocal.rounds.evaluations.scoring import ClientScore

_UINT32 = struct.Struct("<I")
# Exceptions that reading a malformed payload may raise.
_DECODE_ERRORS = (
    SafetensorError, struct.error, AttributeError, IndexError, KeyError, OverflowError,
    RuntimeError, TypeError,
)  # fmt: skip
_EVALUATION_SETS = ("train", "test", "validation", "attack", "client")
# No client takes more steps in a round; the clock needs memory for each.
_MAX_STEPS = 10**8
EMPTY_PAYLOAD = Packed("null", ())


def encode_payload(packed: Packed, **about: Any) -> bytes:
    """Serialize a message of a `fedlocal.Method` as a checksum, a JSON header and safetensors.

    `about` has further entries for the header, such as the client and the round.
    """
    header = json.dumps(about | {"structure": packed.structure}).encode()
    tensors = save(
        dict(_encode_tensor(index, tensor) for index, tensor in enumerate(packed.tensors))
    )
    body = b"".join([_UINT32.pack(len(header)), header, tensors])
    return _UINT32.pack(zlib.crc32(body)) + body


def decode_payload(data: bytes) -> tuple[Packed, dict[str, Any]]:
    """Verify the checksum of a serialized `fedlocal.Method` message, and deserialize it.

    Returns:
        The message as its JSON structure and CPU tensors, and the further entries of its header,
        such as the client and the round.

    Raises:
        ValueError: The payload is damaged.
    """
    try:
        if _UINT32.unpack_from(data)[0] != zlib.crc32(memoryview(data)[_UINT32.size :]):
            raise ValueError("the message's checksum is wrong: it was damaged in transit")
        start = 2 * _UINT32.size
        end = start + _UINT32.unpack_from(data, _UINT32.size)[0]
        metadata = json.loads(data[start:end])
        tensors = load(data[end:])
        ordered = tuple(_decode_tensor(index, tensors) for index in range(len(tensors)))
        return Packed(metadata.pop("structure"), ordered), metadata
    except _DECODE_ERRORS as error:
        raise ValueError(f"the message cannot be read: {error!r}") from error


def encode_update(update: Update, round_number: int) -> bytes:
    """Serialize a client's training result for the server: its reply, step count and metrics.

    The client id and round are included for validation. The client's persistent state stays on the
    node; only a flag says whether there is one.
    """
    metadata = {"steps": update.steps, "logs": update.logs, "has_state": update.stored is not None}
    return encode_payload(update.reply, client=update.client, round=round_number, **metadata)


def decode_update(
    data: bytes, client: int, round_number: int, frozen_tensors: Mapping[str, Tensor]
) -> Update:
    """Deserialize and validate a client's training result on the server.

    `client` and `round_number` are the expected ones. Both sides have the model's `frozen_tensors`,
    which are sent by name only.

    Returns:
        The update. Its field `stored` is only a flag for whether the node keeps a client state.

    Raises:
        ValueError: The payload is damaged, or belongs to another client or round.
    """
    reply, metadata = decode_payload(data)
    try:
        if (metadata["client"], metadata["round"]) != (client, round_number):
            raise ValueError("the reply belongs to another client or round")
        if not (isinstance(steps := metadata["steps"], int) and 0 <= steps <= _MAX_STEPS):
            raise ValueError("the reply has an invalid number of steps")
        unpack_view(reply, frozen_tensors)
        logs = {
            to_column_name(k): convert_metric_to_float(k, v) for k, v in metadata["logs"].items()
        }
        if not 1 <= logs.get(SCHEDULED_STEPS, 1) <= _MAX_STEPS:
            raise ValueError("the reply has an invalid number of steps")
        if not 0 <= logs.get(TAKEN_BATCHES, 0) <= _MAX_STEPS:
            raise ValueError("the reply has an invalid number of batches")
        return Update(client, reply, steps, logs, bool(metadata["has_state"]))
    except _DECODE_ERRORS as error:
        raise ValueError(f"the reply cannot be read: {error!r}") from error


def encode_scores_by_eval_set(scores: SetScores) -> bytes:
    """Serialize one client's scores on each evaluation set."""
    return encode_payload(EMPTY_PAYLOAD, **scores)


def decode_scores_by_eval_set(data: bytes) -> SetScores:
    """Deserialize one client's scores by evaluation set; raise ValueError if they are damaged."""
    _, sets = decode_payload(data)
    try:
        return {name: _parse_client_score(*sets[name]) for name in _EVALUATION_SETS if name in sets}
    except _DECODE_ERRORS as error:
        raise ValueError(f"the scores cannot be read: {error!r}") from error


def _encode_tensor(position: int, tensor: Tensor) -> tuple[str, Tensor]:
    """Return the safetensors key and a CPU copy of the tensor at this position in a message."""
    copy = copy_tensor(tensor, torch.device("cpu"))
    if copy.is_complex():
        # It is stored as pairs of reals, because safetensors has no complex128.
        return f"{position}j", torch.view_as_real(copy)
    return str(position), copy


def _decode_tensor(position: int, tensors: Mapping[str, Tensor]) -> Tensor:
    """Look up a message's tensor number `position` among its loaded safetensors."""
    pairs = tensors.get(f"{position}j")
    return tensors[str(position)] if pairs is None else torch.view_as_complex(pairs)


def _parse_client_score(metric_values: Any, metric_states: Any) -> ClientScore:
    """Validate a client's evaluation result from parsed JSON, and return it as a ClientScore.

    `metric_states` has each metric's accumulators, which the server sums over the clients.
    """
    for name, state in metric_states.items():
        if name == "accuracy":
            metric_states[name] = {
                key: convert_metric_to_float(key, state[key]) for key in ("right", "counted")
            }
        else:
            for value in state.values():
                # This raises an error unless the value is an array of numbers.
                torch.tensor(value)
    return ClientScore(convert_scores_to_floats(metric_values), metric_states)
