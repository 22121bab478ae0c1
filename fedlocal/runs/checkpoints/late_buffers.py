"""Add the buffers that versions before 0.7 treated as constant to a stored state."""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from fedlocal.migrations.releases import parse_release
from fedlocal.objective.network.writes import get_mutation_record
from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.run_state import ClientState, RunState, ServerState
from fedlocal.rounds.simulation import Simulation
from fedlocal.vectors.trees import Tree, is_absent, is_present


def migrate_progress(sim: Simulation, progress: Progress, saved_version: str | None) -> Progress:
    """Add the model buffers that versions before 0.7 did not store to a run's progress.

    `saved_version` is the version that wrote the checkpoint or began the run's sweep, or None.
    """
    if saved_version is None or parse_release(saved_version) >= (0, 7):
        return progress
    if sim.objective.task or not isinstance(progress.state.server, ServerState):
        return progress
    best = progress.best
    if best is not None:
        best = best._replace(state=_backfill_model_buffers(sim, best.state))
    return progress._replace(state=_backfill_model_buffers(sim, progress.state), best=best)


def _backfill_model_buffers(sim: Simulation, state: RunState) -> RunState:
    """Add the model buffers that a run state saved before fedlocal 0.7 lacks, and return the state.

    A late buffer keeps its value in the model's first call, but may change afterward. Those
    versions treated it as constant and did not store it. Its initial value is inserted into each
    flat buffer vector of the server and the clients.
    """
    if not get_mutation_record(sim.objective.model).late_buffers:
        return state
    if isinstance(table := state.clients, ClientTable):
        blocks = (
            block._replace(states=_backfill_client_buffers(sim, block.states, block.size))
            for block in table.blocks
        )
        table = replace(
            table, fresh=_backfill_client_buffers(sim, table.fresh), blocks=tuple(blocks)
        )
        state = state._replace(clients=table)
    if is_absent(sim.averaged_buffers):
        return state
    if is_present(late := state.late):
        uploads = _backfill_buffer_vector(sim, late.received.uploads, len(late.received.members))
        late = late._replace(received=late.received._replace(uploads=uploads))
    return state._replace(server=_backfill_buffer_vector(sim, state.server), late=late)


def _backfill_client_buffers(
    sim: Simulation, states: ClientState, *leading_shape: int
) -> ClientState:
    """Return client states with initial values for the model buffers that 0.6 and earlier omitted.

    Both a client's personal buffers and those of its personalized model are extended.
    `leading_shape` is the number of clients for stacked states, and empty for a single state.
    """
    fresh = sim.init_client_state()
    if is_present(fresh.personal.buffers):
        states = states._replace(
            personal=_backfill_buffer_vector(sim, states.personal, *leading_shape)
        )
    has_companion_buffers = is_present(fresh.companion) and is_present(fresh.companion.buffers)
    if has_companion_buffers and is_present(states.companion):
        states = states._replace(
            companion=_backfill_buffer_vector(sim, states.companion, *leading_shape)
        )
    return states


def _backfill_buffer_vector(sim: Simulation, holder: Any, *leading_shape: int) -> Tree:
    """Return the named tuple `holder` with the model buffers that checkpoints before 0.7 omitted.

    Their initial values are inserted into `holder.buffers`, which is a tensor [*leading_shape, B]
    of flattened buffers, or () if none was stored. If its size does not fit the model, `holder` is
    returned unchanged.
    """
    spec = sim.objective.layout.buffers
    missing_names = get_mutation_record(sim.objective.model).late_buffers
    is_stored = torch.tensor([name not in missing_names for name in spec.names])
    is_stored = is_stored.repeat_interleave(torch.tensor(spec.sizes))
    buffers = sim.initial_parts.buffers.repeat(*leading_shape, 1)
    if isinstance(stored := holder.buffers, Tensor):
        if stored.shape[-1] != is_stored.sum():
            # The checkpoint of another model.
            return holder
        buffers = buffers.to(stored)
        buffers[..., is_stored] = stored
    return holder._replace(buffers=buffers)
