"""A `fedlocal.Method`'s messages: their bytes, their copies, and their form as flat updates."""

import json
from collections.abc import Iterator, Mapping
from copy import copy
from dataclasses import dataclass
from functools import cached_property, reduce
from math import isfinite
from operator import and_
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.methods.packing import (
    Constants,
    Flag,
    Packed,
    convert_to_python_bools,
    copy_tensor,
    is_dense,
    is_identical_tensor,
    list_finite_flags,
)
from fedlocal.objective.network.frozen import is_quantized
from fedlocal.rounds.messages.formats import MessageFormat, draw_compression_randomness
from fedlocal.rounds.messages.packing import DTYPES, OVERHEAD, Header, pack
from fedlocal.rounds.messages.payload import unpack_checked_message
from fedlocal.slots import Compressor
from fedlocal.slots.compress import Identity
from fedlocal.utils.checks import MethodError
from fedlocal.utils.machine.device import get_gpu_memory_budget
from fedlocal.vectors.rng import Purpose
from fedlocal.vectors.trees import ParamSpec, Tree

# Share of a GPU's memory that may hold equal copies of a round's messages.
_UNSHARED_SHARE = 1 / 32
# The names, for error messages, of the settings that need updates.
_SETTINGS = "uplink= and attacks on updates"


def find_constant_tensors(model: nn.Module) -> Constants:
    """Return the frozen parameters and the buffers, except running statistics, by name.

    Every participant has them, so they cost no bytes while they keep their initial values.
    """
    layers = (layer for layer in model.modules() if getattr(layer, "track_running_stats", False))
    statistics_ids = {id(buffer) for layer in layers for buffer in layer.buffers()}
    entries = model.state_dict(keep_vars=True)
    constants = Constants(
        (name, tensor.detach())
        for name, tensor in entries.items()
        if isinstance(tensor, Tensor)
        and not tensor.requires_grad
        and id(tensor) not in statistics_ids
    )
    constants.shared = frozenset(name for name in constants if is_quantized(entries[name]))
    return constants


def count_message_bytes(message: Packed, dtype: torch.dtype) -> int:
    """Return the number of bytes that a message counts as in the run's communication cost.

    As for built-in strategies, this is a fixed header plus the tensors, strings and numbers. Dict
    keys and shapes are free, and a scalar costs one value of `dtype`. The message None costs 0.
    """
    if (structure := json.loads(message.structure)) is None:
        return 0
    leaf_sizes = (
        len(leaf.encode(errors="replace")) if isinstance(leaf, str) else dtype.itemsize
        for leaf in _list_plain_values(structure)
    )
    tensor_sizes = (_count_tensor_bytes(one, dtype) for one in message.tensors)
    return OVERHEAD + sum(leaf_sizes) + sum(tensor_sizes)


def is_finite(message: Packed) -> Flag:
    """Return whether a message has neither NaN nor an infinite number."""
    values = _list_plain_values(json.loads(message.structure))
    numbers = (value for value in values if isinstance(value, float))
    return all(map(isfinite, numbers)) and reduce(and_, list_finite_flags(message.tensors), True)


class Outbox:
    """Copies the server's messages to the clients in a round, sharing the copies of equal tensors.

    A model that is broadcast to many clients is thus held in memory only once. On a GPU the host
    must wait for a comparison, so there messages are compared only once they fill `_UNSHARED_SHARE`
    of the memory.
    """

    def __init__(self, device: torch.device) -> None:
        self._spare_bytes = (
            0 if device.type == "cpu" else _UNSHARED_SHARE * get_gpu_memory_budget(device)
        )
        self._latest_copies: dict[tuple[int, torch.Size], Tensor] = {}

    def copy_message(self, message: Packed) -> Packed:
        """Return a copy of a message; tensors equal to the previous message's reuse its copies."""
        tensors = {(position, one.shape): one for position, one in enumerate(message.tensors)}
        self._spare_bytes -= sum(one.nbytes for one in message.tensors)
        if self._spare_bytes > 0:
            self._latest_copies.clear()
        repeated = convert_to_python_bools(
            _equals_previous_tensor(t, self._latest_copies.get(key)) for key, t in tensors.items()
        )
        for (key, tensor), is_repeated in zip(tensors.items(), repeated, strict=True):
            if not is_repeated:
                self._latest_copies[key] = copy_tensor(tensor)
        return message._replace(tensors=tuple(self._latest_copies[key] for key in tensors))


def _equals_previous_tensor(tensor: Tensor, previous: Tensor | None) -> Flag:
    """Return whether a tensor equals `previous`, its counterpart in an earlier message."""
    if previous is None:
        return False
    if all(one.is_cpu and one.dtype == torch.float32 for one in (tensor, previous)):
        # Unlike `torch.equal`, NumPy compares with vector instructions.
        return bool((tensor.numpy(force=True) == previous.numpy(force=True)).all())
    return is_identical_tensor(tensor, previous)


def _count_tensor_bytes(tensor: Tensor, dtype: torch.dtype) -> int:
    """Return a tensor's transmitted size; a scalar counts as one `dtype` value, a bool as a bit."""
    if tensor.dim() == 0:
        return dtype.itemsize
    return -(-tensor.numel() // 8) if tensor.dtype == torch.bool else tensor.nbytes


def _list_plain_values(structure: Any) -> Iterator[int | float | str]:
    """Yield the numbers and strings in a packed message's JSON structure, except dict keys."""
    if not isinstance(structure, list):
        if structure is not None:
            yield structure
    elif structure[0] in ("dict", "list", "tuple"):
        for part in structure[1]:
            yield from _list_plain_values(part[1] if structure[0] == "dict" else part)


@dataclass(frozen=True, eq=False)
class UpdateLink:
    """Converts clients' `state_dict` replies to flat updates and back, and compresses the updates.

    An update is the vector [P] of a reply's trained parameters minus those that the server
    broadcast; compressors and attacks operate on it. A compressed reply is a pair: the bytes of the
    compressed update, as a built-in strategy would send them, and the `state_dict` with None in
    place of the trained parameters.

    Attributes:
        uplink: The compressor, configured for the model's layers.
        spec: The layout of the trained parameters.
        keys: Maps `state_dict` keys to names in `spec`; tied parameters have several keys.
        frozen: The `state_dict` keys of the parameters that are not trained.
        start: The initial parameters, in the dtype of updates, [P].
        seed: The run's seed.
    """

    uplink: Compressor
    spec: ParamSpec
    keys: dict[str, str]
    frozen: list[str]
    start: Tensor
    seed: int

    @classmethod
    def from_model(cls, uplink: Compressor, model: nn.Module, like: Tensor, seed: int) -> Self:
        """Build the converter for an initial model; `like` has the run's dtype and device."""
        spec = ParamSpec.of(model)
        named = dict(model.named_parameters())
        names = {id(named[n]): n for n in spec.names}
        entries = model.state_dict(keep_vars=True)
        keys = {key: names[id(one)] for key, one in entries.items() if id(one) in names}
        keys |= {name: name for name in {*spec.names} - {*keys.values()}}
        frozen = [
            k for k, one in entries.items() if isinstance(one, nn.Parameter) and k not in keys
        ]
        start = spec.flat(named, like if like.dtype in DTYPES else like.float())
        return cls(uplink.bind(spec), spec, keys, frozen, start, seed)

    @property
    def is_compressed(self) -> bool:
        """True if replies are sent compressed."""
        return self.uplink != Identity()

    def check_model(self, model: nn.Module) -> None:
        """Raise MethodError if the global model trains other parameters than the initial one."""
        spec = ParamSpec.of(model)
        if spec.names != self.spec.names or spec.shapes != self.spec.shapes:
            raise MethodError(
                f"{_SETTINGS} act on the trained parameters of the given model, and server.model"
                " has others; change the model before the run"
            )

    def flatten(self, weights: Any) -> Tensor:
        """Return the trained parameters of a broadcast or reply as a new vector [P]."""
        entries = weights if isinstance(weights, Mapping) else {}
        named = {name: entries[key] for key, name in self.keys.items() if key in entries}
        for name, shape in zip(self.spec.names, self.spec.shapes, strict=True):
            if not is_dense(named.get(name)) or named[name].shape != shape:
                raise MethodError(
                    f"the reply lacks the trained parameter {name} of shape {[*shape]}, which"
                    f" {_SETTINGS} need; return client.model.state_dict()"
                )
        return self.spec.flat(named, self.start).to(self.start.device)

    def compute_update(self, reply: Any, broadcast: Mapping[str, Any]) -> Tensor:
        """Return reply minus broadcast, [P]; raise MethodError if a frozen parameter changed."""
        update = self.flatten(reply).sub_(self.flatten(broadcast))
        keys = [key for key in self.frozen if key in reply]
        device = self.start.device
        same = (
            is_identical_tensor(reply[key].to(device), broadcast[key].to(device)) for key in keys
        )
        for key, is_same in zip(keys, convert_to_python_bools(same), strict=True):
            if not is_same:
                raise MethodError(
                    f"the reply changes {key}, which is frozen in the given model, so that"
                    f" {_SETTINGS} would miss it; unfreeze it before the run"
                )
        return update

    def encode(
        self, reply: Any, update: Tensor, state: Tree, client: int, round_index: int
    ) -> tuple[tuple[Tensor, Any], Tree]:
        """Compress an update; return ((bytes, the rest of the reply), next compressor state)."""
        message, state = self.uplink.encode(update, state, self._draw_noise(client, round_index))
        data = pack(Header(client, round_index), message, self._format.layout, update.dtype)
        rest = copy(reply)
        rest.update((key, None) for key in self.keys if key in reply)
        return (torch.frombuffer(bytearray(data), dtype=torch.uint8), rest), state

    def read_message(self, compressed: Any, client: int, round_index: int) -> Tree:
        """Parse a compressed reply into the compressor's message; raise ValueError if malformed."""
        match compressed:
            case (Tensor(dtype=torch.uint8) as data, dict()):
                content = data.numpy(force=True).tobytes()
                return unpack_checked_message(
                    self._format, content, client, round_index, self.start
                )[1]
        raise ValueError("the reply is not compressed")

    def decode(self, compressed: Any, client: int, round_index: int) -> Tensor:
        """Return the update [P] in a compressed reply."""
        message = self.read_message(compressed, client, round_index)
        return self.uplink.decode(message, self._draw_noise(client, round_index), self.spec.size)

    def apply_update(self, reply: Any, broadcast: Mapping[str, Any], update: Tensor) -> Any:
        """Return a reply whose trained parameters are the broadcast's plus an update."""
        result = copy(reply)
        changes = self.spec.named(update)
        sums = dict[str, Tensor]()
        for key in (key for key in self.keys if key in reply):
            if (name := self.keys[key]) not in sums:
                sums[name] = (broadcast[key] + changes[name]).to(broadcast[key].dtype)
            result[key] = sums[name]
        return result

    def _draw_noise(self, client: int, round_index: int) -> Tensor:
        """Draw the compressor's random numbers, which are the same on the client and the server."""
        ids = np.array([client])
        noise = draw_compression_randomness(
            self.uplink, Purpose.UPLINK, ids, round_index, self.seed, self.start
        )
        return noise[0]

    @cached_property
    def _format(self) -> MessageFormat:
        """The shapes, dtypes and byte layout of the compressor's messages."""
        uplink = self.uplink
        x = self.start
        sample, _ = uplink.encode(torch.zeros_like(x), uplink.init(x), self._draw_noise(0, 0))
        return MessageFormat(sample, uplink.layout(len(x)), nbytes=0, min_nbytes=0)
