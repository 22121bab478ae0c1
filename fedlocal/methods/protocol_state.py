"""Store the states of a run's protocol, such as residuals, beside a participant's own state."""

import json
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.methods.packing import Packed, Packer, create_readers, rebuild

_KEY = "protocol"


class _ArrayPacker(Packer):
    """A `Packer` that also accepts NumPy arrays, for the states of availability models."""

    def _convert(self, value: Any, path: str) -> Any:
        if isinstance(value, np.ndarray):
            _, position = self.add_tensor(torch.from_numpy(value.copy()))
            return ["array", position]
        return super()._convert(value, path)


def add_protocol_state(
    graph: dict[str, Any], tensors: tuple[Tensor, ...], carried: Any
) -> tuple[Tensor, ...]:
    """Add a nonempty protocol state to a state's graph; return the tensors of both states."""
    if carried is None or (isinstance(carried, tuple) and not carried):
        return tensors
    packer = _ArrayPacker({})
    graph[_KEY] = len(tensors), packer.add(carried, "the state of a component")
    return *tensors, *packer.finish(None).tensors


def read_protocol_state(stored: Packed | None, device: torch.device) -> Any:
    """Return a copy of the protocol state from `add_protocol_state`; None if there is none."""
    if stored is None:
        return None
    graph = json.loads(stored.structure)
    if _KEY not in graph:
        return None
    first, structure = graph[_KEY]
    own = stored._replace(tensors=stored.tensors[first:])
    leaves = create_readers(own, {}, device)
    return rebuild(structure, leaves | {"array": lambda at: leaves["cpu"](at).numpy()})
