"""Convert replies to flat updates (reply minus broadcast) and back, for compression and attacks."""

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.methods.errors import MethodError
from fedlocal.methods.flags import convert_to_python_bools, is_identical_tensor
from fedlocal.methods.packing import is_dense
from fedlocal.rounds.messages.formats import MessageFormat, draw_compression_randomness
from fedlocal.rounds.messages.packing import DTYPES, Header, pack
from fedlocal.rounds.messages.payload import unpack_checked_message
from fedlocal.slots import Compressor
from fedlocal.slots.compress import Identity
from fedlocal.vectors.rng import Purpose
from fedlocal.vectors.trees import ParamSpec, Tree

# How error messages name the settings that need updates.
_SETTINGS = "uplink= and attacks on updates"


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
        return cls(
            uplink=uplink.bind(spec), spec=spec, keys=keys, frozen=frozen, start=start, seed=seed
        )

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
