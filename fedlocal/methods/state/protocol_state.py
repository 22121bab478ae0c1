"""Store fedlocal's own state, such as batch positions, with `client.state` or `server.state`.

This protocol state is hidden from hooks. On a client it is the compressor's state, such as the
error feedback residual; on the server, the schedule and batch positions, availability and attack.

Track each client's position in its sequence of batches, for a `fedlocal.Method`.

The server stores the positions, as `rounds/cohorts/cohort.py` does for strategies. A position
counts only the batches of the sequence, whereas the ledger also counts other steps.
"""

from collections.abc import Mapping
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
from fedlocal.methods.simulation import MethodSimulation, MethodState
from fedlocal.utils.arrays import IntArray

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


def read_batch_positions(sim: MethodSimulation, state: MethodState) -> IntArray | None:
    """Return how many batches each client has consumed in all rounds so far, [K].

    Return None with `batch_order=round`, where each round draws its batches independently.
    """
    if sim.batch_order == "round":
        return None
    protocol_state = read_internal_state(state.server, sim.device)
    return protocol_state[-1] if protocol_state else np.zeros(len(sim.clients), np.int64)


def compute_next_batch_positions(
    sim: MethodSimulation, state: MethodState, batches_taken: Mapping[int, int]
) -> list[IntArray]:
    """Return each client's total number of consumed batches after this round.

    `batches_taken` holds this round's numbers by client id.

    Returns:
        A list to append to the server's stored state. It holds one array [K], or nothing with
        `batch_order=round`, where each round draws its batches independently.
    """
    positions = read_batch_positions(sim, state)
    if positions is None:
        return []
    for client, count in batches_taken.items():
        positions[client] += count
    return [positions]
