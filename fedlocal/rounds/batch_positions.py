"""Keep each client's position in its sequence of batches; see `data/clients/sequences.py`.

A position is the sum of the client's steps in the ledger. The server keeps it, so a node needs no
state for it, and a repeated request gets the same batches.
"""

import numpy as np

from fedlocal.data.clients.sequences import BatchSequences
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray

# Key in `RunState.extensions`; no class of an extension can have this name.
_POSITIONS_KEY = "batch positions"


def read_positions(sim: Simulation, state: RunState, members: IntArray) -> IntArray | None:
    """Return each member's position in its batch sequence, [S]; None with `batch_order=round`."""
    return None if sim.batch_order == "round" else _read_all_positions(sim, state)[members]


def advance_positions(
    sim: Simulation, state: RunState, clients: IntArray | int, steps: IntArray | int
) -> RunState:
    """Advance each client's position in its batch sequence by its number of local steps."""
    if sim.batch_order == "round":
        return state
    positions = _read_all_positions(sim, state).copy()
    np.add.at(positions, clients, steps)
    return state._replace(extensions={**dict(state.extensions), _POSITIONS_KEY: positions})


def draw_next_batches(sim: Simulation, plan: RoundPlan, positions: IntArray) -> list[IntArray]:
    """Return the example indices of each member's next mini-batches, [steps_i, b_i]."""
    sequences = sim.once(_create_sequences)
    members = zip(plan.members.tolist(), positions.tolist(), plan.steps.tolist(), strict=True)
    return [sequences.draw(client, position, steps) for client, position, steps in members]


def _read_all_positions(sim: Simulation, state: RunState) -> IntArray:
    """Return every client's position in its batch sequence, [K]."""
    if _POSITIONS_KEY in state.extensions:
        return state.extensions[_POSITIONS_KEY]
    return np.zeros(len(sim.clients), np.int64)


def _create_sequences(sim: Simulation) -> BatchSequences:
    smallest_half = sim.min_paired_batch_size if sim.strategy.draws_pairs else 0
    return BatchSequences(sim.clients, sim.batch_size, sim.batch_order, sim.seed, smallest_half)
