"""Track each client's position in its sequence of batches, for a `fedlocal.Method`.

The server stores the positions, as `rounds/batch_positions.py` does for strategies. A position
counts only the batches of the sequence, whereas the ledger also counts other steps.
"""

from collections.abc import Mapping

import numpy as np

from fedlocal.methods.protocol_state import read_internal_state
from fedlocal.methods.simulation import MethodSimulation, MethodState
from fedlocal.utils.arrays import IntArray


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
