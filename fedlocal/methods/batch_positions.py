"""Keep the positions of a `Method`'s clients on the server, as `rounds/batch_positions.py` does.

A position counts only the batches of the sequence. The ledger also counts other steps.
"""

from collections.abc import Mapping

import numpy as np

from fedlocal.methods.protocol_state import read_protocol_state
from fedlocal.methods.simulation import MethodSimulation, MethodState
from fedlocal.utils.arrays import IntArray


def read_positions(sim: MethodSimulation, state: MethodState) -> IntArray | None:
    """Return the positions of all clients, [K]; None with `batch_order=round`."""
    if sim.batch_order == "round":
        return None
    carried = read_protocol_state(state.server, sim.device)
    return carried[-1] if carried else np.zeros(len(sim.clients), np.int64)


def compute_next_positions(
    sim: MethodSimulation, state: MethodState, taken: Mapping[int, int]
) -> list[IntArray]:
    """Return [positions] after the `taken` batches, for the protocol state; [] without any."""
    positions = read_positions(sim, state)
    if positions is None:
        return []
    for client, count in taken.items():
        positions[client] += count
    return [positions]
