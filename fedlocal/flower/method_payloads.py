"""Serialize a `fedlocal.Method`'s messages, updates and scores for Flower, without pickle.

A payload has a checksum, the length of a header in JSON, that header, and tensors as safetensors.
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

from fedlocal.methods.evaluation import check_scores
from fedlocal.methods.logs import SCHEDULED, TAKEN_BATCHES, convert_metric_to_float, name_column
from fedlocal.methods.packing import Packed, copy_tensor, view
from fedlocal.methods.simulation import SetScores, Update
from fedlocal.rounds.evaluations.scoring import ClientScore

_WORD = struct.Struct("<I")
# Exceptions that reading a malformed payload may raise.
_BROKEN = (
    SafetensorError, struct.error, AttributeError, IndexError, KeyError, OverflowError,
    RuntimeError, TypeError,
)  # fmt: skip
_SETS = ("train", "test", "validation", "attack", "client")
# No client takes more steps in a round; the clock needs memory for each.
_MOST_STEPS = 10**8
NOTHING = Packed("null", ())


def write_payload(packed: Packed, **about: Any) -> bytes:
    """Serialize a packed value with a checksum; keyword arguments go into the JSON header."""
    header = json.dumps(about | {"structure": packed.structure}).encode()
    tensors = save(
        dict(_encode_tensor(index, tensor) for index, tensor in enumerate(packed.tensors))
    )
    body = b"".join([_WORD.pack(len(header)), header, tensors])
    return _WORD.pack(zlib.crc32(body)) + body


def read_payload(data: bytes) -> tuple[Packed, dict[str, Any]]:
    """Deserialize a payload; return the packed value (on the CPU) and the extra header entries.

    Raises:
        ValueError: The payload is damaged.
    """
    try:
        if _WORD.unpack_from(data)[0] != zlib.crc32(memoryview(data)[_WORD.size :]):
            raise ValueError("the message's checksum is wrong: it was damaged in transit")
        start = 2 * _WORD.size
        end = start + _WORD.unpack_from(data, _WORD.size)[0]
        metadata = json.loads(data[start:end])
        tensors = load(data[end:])
        ordered = tuple(_decode_tensor(index, tensors) for index in range(len(tensors)))
        return Packed(metadata.pop("structure"), ordered), metadata
    except _BROKEN as error:
        raise ValueError(f"the message cannot be read: {error!r}") from error


def write_update(update: Update, round_number: int) -> bytes:
    """Serialize a client's update in a round, without the client's stored state."""
    metadata = {"steps": update.steps, "logs": update.logs, "has_state": update.stored is not None}
    return write_payload(update.reply, client=update.client, round=round_number, **metadata)


def read_update(
    data: bytes, client: int, round_number: int, constants: Mapping[str, Tensor]
) -> Update:
    """Deserialize and validate a client's update in a round.

    The result's `stored` only says whether the node keeps a state of the client. `constants` are
    the tensors that the payload may refer to by name.

    Raises:
        ValueError: The payload is damaged, or belongs to another client or round.
    """
    reply, metadata = read_payload(data)
    try:
        if (metadata["client"], metadata["round"]) != (client, round_number):
            raise ValueError("the reply belongs to another client or round")
        if not (isinstance(steps := metadata["steps"], int) and 0 <= steps <= _MOST_STEPS):
            raise ValueError("the reply has an invalid number of steps")
        view(reply, constants)
        logs = {name_column(k): convert_metric_to_float(k, v) for k, v in metadata["logs"].items()}
        if not 1 <= logs.get(SCHEDULED, 1) <= _MOST_STEPS:
            raise ValueError("the reply has an invalid number of steps")
        if not 0 <= logs.get(TAKEN_BATCHES, 0) <= _MOST_STEPS:
            raise ValueError("the reply has an invalid number of batches")
        return Update(client, reply, steps, logs, bool(metadata["has_state"]))
    except _BROKEN as error:
        raise ValueError(f"the reply cannot be read: {error!r}") from error


def write_set_scores(scores: SetScores) -> bytes:
    """Serialize one client's scores on each evaluation set."""
    return write_payload(NOTHING, **scores)


def read_set_scores(data: bytes) -> SetScores:
    """Deserialize one client's scores by evaluation set; raise ValueError if they are damaged."""
    _, sets = read_payload(data)
    try:
        return {name: _read_score(*sets[name]) for name in _SETS if name in sets}
    except _BROKEN as error:
        raise ValueError(f"the scores cannot be read: {error!r}") from error


def _encode_tensor(position: int, tensor: Tensor) -> tuple[str, Tensor]:
    """Return the name and the stored form of a tensor; safetensors has no complex128."""
    copy = copy_tensor(tensor, torch.device("cpu"))
    if copy.is_complex():
        return f"{position}j", torch.view_as_real(copy)
    return str(position), copy


def _decode_tensor(position: int, tensors: Mapping[str, Tensor]) -> Tensor:
    """Return the payload's tensor at a position; rebuild a complex tensor from its real pairs."""
    pairs = tensors.get(f"{position}j")
    return tensors[str(position)] if pairs is None else torch.view_as_complex(pairs)


def _read_score(values: Any, states: Any) -> ClientScore:
    """Validate metric values and metric states parsed from JSON, and combine them in a score."""
    for name, state in states.items():
        if name == "accuracy":
            states[name] = {
                key: convert_metric_to_float(key, state[key]) for key in ("right", "counted")
            }
        else:
            for value in state.values():
                # This raises an error unless the value is an array of numbers.
                torch.tensor(value)
    return ClientScore(check_scores(values), states)
