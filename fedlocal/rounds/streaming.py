"""Train a large cohort in this process, consuming its results group by group.

Each group's uploads go into running sums (`upload_sums.py`) and its states into the table, so
memory follows the state of the strategy, not the size of the cohort. `memory_needs.py` tells which
parts of a run need more. The ranks of `runtime=distributed` train their shares of any cohort this
way (`ranks/training.py`).
"""

from collections.abc import Callable
from contextlib import closing, nullcontext

import numpy as np
from torch import Tensor

from fedlocal.rounds.batch_positions import get_consumed_batch_counts
from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.cohort import add_client_axis_to_broadcast, build_cohort_work
from fedlocal.rounds.extensions.base import Outcome
from fedlocal.rounds.memory_needs import (
    can_stream_groups,
    list_individual_update_readers,
    list_old_state_readers,
)
from fedlocal.rounds.messages.summed import SummedMessages
from fedlocal.rounds.population import InProcessPopulation, build_broadcast_receivers
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.rounds.receivers import BroadcastReceivers
from fedlocal.rounds.run_state import Answers, ClientState, RoundPlan, RunState, Upload
from fedlocal.rounds.runtime_interface import CohortWork, GroupRunner
from fedlocal.rounds.server import ReceivedUpdates
from fedlocal.rounds.simulation import Simulation
from fedlocal.rounds.sum_readers import list_components_needing_each_update
from fedlocal.rounds.table_writer import TableWriter
from fedlocal.rounds.upload_sums import UploadSums
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.buffer_pool import BufferPool
from fedlocal.vectors.lazy_rows import LazyRows
from fedlocal.vectors.running_sums import is_too_large_to_stack
from fedlocal.vectors.stacking import StackBuilder
from fedlocal.vectors.trees import is_present, tree_map


def should_train_in_groups(sim: Simulation, plan: RoundPlan) -> bool:
    """Return whether a round's clients are trained a group at a time, to bound memory.

    This is so if their models are too large to stack, and the runtime can deliver results by group.
    """
    return is_too_large_to_stack(len(plan.members), len(sim.start)) and can_stream_groups(sim)


def train_streamed(
    sim: Simulation, state: RunState, plan: RoundPlan
) -> tuple[ClientTable, Answers]:
    """Train a round's clients a group at a time, because their models are too large to stack.

    Uploads are summed as they arrive, unless the run needs the individual updates.

    Returns:
        The updated table of client states, and the clients' replies.
    """
    members = plan.members
    cohort = build_broadcast_receivers(sim, state, plan)
    is_summed = not sim.once(list_individual_update_readers)
    sums = UploadSums(sim, state, plan, members, cohort.choice) if is_summed else None
    stack = StackBuilder(len(members))
    work = build_cohort_work(
        sim, plan, lazy_noise=True, consumed_batches=get_consumed_batch_counts(sim, state, members)
    )
    table = train_groups(cohort, state.clients, work, put_uploads=(sums or stack).put)
    uploads, noise = stack.rows if sums is None else sums.build_summed_upload()
    return table, Answers(members, plan.invited, uploads, noise)


def train_groups(
    cohort: BroadcastReceivers,
    old_states: ClientTable,
    work: CohortWork,
    put_uploads: Callable[[IntArray, tuple[Upload, Tensor]], None],
    early_messages: ClientTable | None = None,
) -> ClientTable:
    """Train clients a group at a time, and return the table with their new states.

    Args:
        cohort: The clients to train, with the server's broadcast.
        old_states: Table of client states before the round.
        work: The clients' mini-batches, numbers of steps and learning rates.
        put_uploads: Called for each group with its indices in `cohort`, and a pair of its uploads
            and the compressor's random numbers.
        early_messages: The messages that were encoded before training to overlap communication, by
            index in `cohort`; None if there are none.
    """
    sim = cohort.sim
    members = cohort.plan.members
    pool = sim.once(create_state_buffer_pool)
    assert isinstance(sim.runner, GroupRunner) and isinstance(sim.population, InProcessPopulation)
    broadcast = add_client_axis_to_broadcast(cohort.build_start_broadcast(lazy=True))
    # From here on only the writer holds the states that were released.
    writer = TableWriter(
        old_states if sim.once(list_old_state_readers) else old_states.released(),
        sim.population.spill,
        pool,
    )
    # A state that travels between ranks loses its memory layout, on which rounding depends.
    normalize_layout = (
        Tensor.contiguous if isinstance(sim.population, RankPopulation) else lambda t: t
    )

    def take_states(indices: IntArray) -> ClientState:
        states = cohort.prepare_states(writer.take(members[indices]), broadcast.model, indices)
        return (
            states
            if early_messages is None
            else states._replace(uplink=early_messages.take(indices))
        )

    states = LazyRows(np.arange(len(members)), take_states)
    with (
        # A state that is computed in a buffer of the pool is stored without a copy.
        pool.activate() if writer.uses_pool else nullcontext(),
        closing(sim.runner.trained_groups(states, broadcast, work)) as groups,
    ):
        for group in groups:
            writer.put(members[group.rows], tree_map(normalize_layout, group.states))
            put_uploads(group.rows, (cohort.with_choice(group.uploads, group.rows), group.noise))
            trained_bytes = len(group.rows) * sim.start.nbytes
            # Free it before the next group trains.
            del group
            if not sim.once(list_individual_update_readers):
                pool.trim_heap(trained_bytes)
    return writer.flush()


def sum_stacked_updates(
    sim: Simulation, outcome: Outcome, received: ReceivedUpdates
) -> tuple[ReceivedUpdates, float | None]:
    """Replace a large cohort's individual updates by their weighted sums, where that is possible.

    The result is then rounded exactly as if the updates had been summed while the clients trained.
    Nothing changes if they are small or already summed, if some are late, or if the strategy needs
    individual updates.

    Returns:
        The updates, and the norm to which the server still has to clip them. The norm is None if
        they need no clipping, or were clipped here.
    """
    members = received.members
    uploads = received.uploads
    if isinstance(uploads.message, SummedMessages) or not is_too_large_to_stack(
        len(members), len(sim.start)
    ):
        return received, outcome.longest
    # The weights of late updates do not follow from the plan.
    if (
        is_present(outcome.before.late)
        or len(outcome.plan.late)
        or list_components_needing_each_update(sim.strategy)
    ):
        return received, outcome.longest
    sums = UploadSums(
        sim, outcome.before, outcome.plan, members, choice=uploads.choice, max_norm=outcome.longest
    )
    sums.put(np.arange(len(members)), (uploads, received.noise))
    uploads, noise = sums.build_summed_upload()
    return received._replace(uploads=uploads, noise=noise), None


def create_state_buffer_pool(sim: Simulation) -> BufferPool:
    """Create an empty pool of reusable memory for large client states.

    `sim` is unused; it lets `sim.once(create_state_buffer_pool)` keep one pool per run.
    """
    return BufferPool()
