"""Train a large cohort in this process, consuming its results group by group.

Each group's uploads go into running sums (`upload_sums.py`) and its states into the table, so
memory follows the state of the method and not the size of the cohort. `memory_needs.py` tells which
parts of a run need more.
"""

from contextlib import closing

import numpy as np

from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.cohort import for_each, work_of
from fedlocal.rounds.extensions.base import Outcome
from fedlocal.rounds.memory_needs import old_state_readers, single_update_readers, trains_in_groups
from fedlocal.rounds.messages.summed import SummedMessages
from fedlocal.rounds.population import InProcess, receivers
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState
from fedlocal.rounds.server import ReceivedUpdates
from fedlocal.rounds.simulation import Simulation
from fedlocal.rounds.sum_readers import stack_readers
from fedlocal.rounds.table_writer import TableWriter
from fedlocal.rounds.upload_sums import UploadSums
from fedlocal.utils.buffer_pool import BufferPool
from fedlocal.vectors.lazy_rows import LazyRows
from fedlocal.vectors.running_sums import is_large
from fedlocal.vectors.stacking import Stack


def is_streamed(sim: Simulation, plan: RoundPlan) -> bool:
    """Return whether the members of a plan train by `train_streamed`."""
    return is_large(len(plan.members), len(sim.start)) and trains_in_groups(sim) is not None


def train_streamed(
    sim: Simulation, state: RunState, plan: RoundPlan
) -> tuple[ClientTable, Answers]:
    """See `Population.train`."""
    runner, members = trains_in_groups(sim), plan.members
    assert runner is not None and isinstance(sim.population, InProcess)
    cohort = receivers(sim, state, plan)
    broadcast, work = for_each(cohort.starts(lazy=True)), work_of(sim, plan, lazy=True)
    stack, pool = Stack(len(members)), sim.once(_pool)
    is_summed = not sim.once(single_update_readers)
    sums = UploadSums(sim, state, plan, members, cohort.choice) if is_summed else None
    before = state.clients if sim.once(old_state_readers) else state.clients.released()
    table = TableWriter(before, sim.population.spill, pool)
    # From here on only the writer holds the states that were released.
    del before
    states = LazyRows(members, table.take)
    with closing(runner.trained_groups(sim.cohort, states, broadcast, work)) as groups:  # type: ignore[arg-type]
        for group in groups:
            table.put(members[group.rows], group.states)
            (sums or stack).put(
                group.rows, (cohort.with_choice(group.uploads, group.rows), group.noise)
            )
            trained = len(group.rows) * sim.start.nbytes
            # Free it before the next group trains.
            del group
            if sums is not None:
                pool.trim_heap(trained)
    uploads, noise = stack.rows if sums is None else sums.result()
    return table.flush(), Answers(members, plan.invited, uploads, noise)


def as_summed(
    sim: Simulation, now: Outcome, received: ReceivedUpdates
) -> tuple[ReceivedUpdates, float | None]:
    """Return a large stack of updates added up as in `train_streamed`, where the method reads sums.

    Returns:
        The updates, and the norm to which the server still has to clip them.
    """
    members, uploads = received.members, received.uploads
    if isinstance(uploads.message, SummedMessages) or not is_large(len(members), len(sim.start)):
        return received, now.longest
    # The weights of late updates do not follow from the plan.
    if now.before.late != () or len(now.plan.late) or stack_readers(sim.strategy):
        return received, now.longest
    sums = UploadSums(sim, now.before, now.plan, members, uploads.choice, now.longest)
    sums.put(np.arange(len(members)), (uploads, received.noise))
    uploads, noise = sums.result()
    return received._replace(uploads=uploads, noise=noise), None


def _pool(sim: Simulation) -> BufferPool:
    return BufferPool()
