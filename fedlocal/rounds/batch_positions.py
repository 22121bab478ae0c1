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


def get_consumed_batch_counts(
    sim: Simulation, state: RunState, client_ids: IntArray
) -> IntArray | None:
    """Return how many mini-batches each client in `client_ids` has consumed so far, [S].

    Each client resumes its endless sequence of mini-batches at this position. The result is None
    with `batch_order=round`, which draws the batches of each round independently.
    """
    return None if sim.batch_order == "round" else _get_all_consumed_counts(sim, state)[client_ids]


def add_consumed_batches(
    sim: Simulation, state: RunState, clients: IntArray | int, steps: IntArray | int
) -> RunState:
    """Return the run's state with `steps` added to the clients' counts of consumed mini-batches.

    With `batch_order=round` no counts are kept, and the state is returned unchanged.
    """
    if sim.batch_order == "round":
        return state
    positions = _get_all_consumed_counts(sim, state).copy()
    np.add.at(positions, clients, steps)
    return state._replace(extensions={**dict(state.extensions), _POSITIONS_KEY: positions})


def draw_next_batches(
    sim: Simulation, plan: RoundPlan, consumed_batches: IntArray
) -> list[IntArray]:
    """Draw a round's mini-batches by continuing each client's endless sequence of batches.

    Args:
        sim: The run.
        plan: Plan of the round, which lists the S clients that train.
        consumed_batches: Number of mini-batches that each of these clients has consumed so far,
            [S].

    Returns:
        One array of example indices per client, [local steps, batch size].
    """
    sequences = sim.once(_create_batch_sequences)
    members = zip(
        plan.members.tolist(), consumed_batches.tolist(), plan.steps.tolist(), strict=True
    )
    return [sequences.draw(client, position, steps) for client, position, steps in members]


def _get_all_consumed_counts(sim: Simulation, state: RunState) -> IntArray:
    """Return how many mini-batches each of the run's K clients has consumed so far, [K]."""
    if _POSITIONS_KEY in state.extensions:
        return state.extensions[_POSITIONS_KEY]
    return np.zeros(len(sim.clients), np.int64)


def _create_batch_sequences(sim: Simulation) -> BatchSequences:
    """Create each client's reproducible sequence of mini-batches, which spans all rounds."""
    smallest_half = sim.min_paired_batch_size if sim.strategy.draws_pairs else 0
    return BatchSequences(sim.clients, sim.batch_size, sim.batch_order, sim.seed, smallest_half)
