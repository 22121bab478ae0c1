"""Store fedlocal's internal state together with `client.state` or `server.state`.

This protocol state is hidden from hooks. On a client it is the compressor's state, such as the
error feedback residual; on the server, the schedule and batch positions, availability and attack.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.methods.packing import (
    Packed,
    Packer,
    create_reference_resolvers,
    read_state_graph,
    rebuild_packed_value,
)

_GRAPH_KEY = "protocol"


class _ArrayPacker(Packer):
    """Serializes nested values to JSON plus tensors like `Packer`, but also accepts NumPy arrays.

    The state of a client availability model may contain such arrays.
    """

    def _convert_value(self, value: Any, path: str) -> Any:
        if isinstance(value, np.ndarray):
            _, position = self.add_tensor(torch.from_numpy(value.copy()))
            return ["array", position]
        return super()._convert_value(value, path)


def append_internal_state(
    state_graph: dict[str, Any], tensors: tuple[Tensor, ...], internal_state: Any
) -> tuple[Tensor, ...]:
    """Append internal state, such as a compressor's residual, to a saved client or server state.

    Args:
        state_graph: The JSON graph of a client's or the server's state; modified in place.
        tensors: The tensors to which the graph refers.
        internal_state: The internal state; None and () add nothing.

    Returns:
        `tensors`, followed by the tensors of the internal state.
    """
    if internal_state is None or (isinstance(internal_state, tuple) and not internal_state):
        return tensors
    packer = _ArrayPacker({})
    state_graph[_GRAPH_KEY] = len(tensors), packer.add(internal_state, "the state of a component")
    return *tensors, *packer.finish(None).tensors


def read_internal_state(packed_state: Packed | None, device: torch.device) -> Any:
    """Extract fedlocal's internal state from a client's or the server's serialized state.

    The internal state is hidden from the user's hooks; an example is a compressor's error feedback
    residual. The result is a copy, or None if `packed_state` is None or has no internal state.
    """
    if packed_state is None:
        return None
    graph = read_state_graph(packed_state)
    if _GRAPH_KEY not in graph:
        return None
    first_tensor, structure = graph[_GRAPH_KEY]
    protocol_part = packed_state._replace(tensors=packed_state.tensors[first_tensor:])
    readers = create_reference_resolvers(protocol_part, {}, device)
    return rebuild_packed_value(
        structure, readers | {"array": lambda at: readers["cpu"](at).numpy()}
    )
