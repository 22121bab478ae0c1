"""Train a large cohort in this process, consuming its results group by group.

Each group's uploads go into running sums and its states into the table, so memory follows the state
of the strategy, not the size of the cohort. `memory_needs.py` tells which parts of a run need more.
The ranks of `runtime=distributed` train their shares of any cohort this way (`ranks/training.py`).

Uploads are added in the order of `argsort_by_most_steps`, in blocks whose size follows from the
model. A stack is added in the same way, so a round has the same bits whether or not its uploads
were held.
"""

from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext
from operator import is_
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.cohorts.client_table import ClientTable, TableWriter
from fedlocal.rounds.cohorts.cohort import (
    add_client_axis_to_broadcast,
    build_cohort_work,
    get_consumed_batch_counts,
)
from fedlocal.rounds.cohorts.memory_needs import (
    can_stream_groups,
    get_clipping_norm,
    list_components_needing_each_update,
    list_individual_update_readers,
    list_old_state_readers,
    list_sum_weights,
)
from fedlocal.rounds.cohorts.population import (
    BroadcastReceivers,
    InProcessPopulation,
    build_broadcast_receivers,
)
from fedlocal.rounds.extensions.base import Outcome
from fedlocal.rounds.interfaces import CohortWork, GroupRunner, RoundSetup, argsort_by_most_steps
from fedlocal.rounds.messages.formats import SummedMessages, has_finite_auxiliary_values
from fedlocal.rounds.messages.round_trip import check_uploads_survive_packing
from fedlocal.rounds.ranks.group import Ranks
from fedlocal.rounds.ranks.population import PreviousSums, RankPopulation
from fedlocal.rounds.run_state import Answers, ClientState, RoundPlan, RunState, Upload
from fedlocal.rounds.server import ReceivedUpdates, build_round_info, reweight_by_target_counts
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Round
from fedlocal.slots.compress.base import Dense
from fedlocal.slots.mixing.private import clip_rows
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.machine.buffer_pool import BufferPool
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.rows import (
    LazyRows,
    RowLocator,
    RowReorderBuffer,
    StackBuilder,
    add_rows_to_sums,
    assemble_rows,
    locate_rows,
)
from fedlocal.vectors.running_sums import (
    DeviceSums,
    PartialSums,
    RunningSums,
    count_rows_per_block,
    drop_proportional_weights,
    is_too_large_to_stack,
    write_rows,
)
from fedlocal.vectors.transfers import copy_to_device, copy_to_host
from fedlocal.vectors.trees import Tree, is_absent, is_present, leaves, take, tree_map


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
    stack = StackBuilder(len(members), argsort_by_most_steps(plan.steps))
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

    `put_uploads` is called for each group with its indices in `cohort`, and a pair of its uploads
    and the compressor's random numbers. `early_messages` holds any messages that were encoded
    before training to overlap communication, by index in `cohort`.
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
        if early_messages is None:
            return states
        return states._replace(uplink=early_messages.take(indices))

    states = LazyRows(np.arange(len(members)), take_states)
    trims_heap = sim.start.is_cpu and not sim.once(list_individual_update_readers)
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
            if trims_heap:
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
    is_summed = isinstance(uploads.message, SummedMessages)
    if is_summed or not is_too_large_to_stack(len(members), len(sim.start)):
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


class PartialUploads(NamedTuple):
    """The summed uploads of n members of a cohort, in host memory.

    Attributes:
        places: Indices of these members in the cohort, [n].
        scalars: An `Upload` with only their single numbers, [n].
        nbytes: Length of each upload in bytes, [n].
        finite: For each, whether the values sent in addition to its update are finite, [n].
        sums: The sums of the decoded messages, and then those of each reported vector.
    """

    places: IntArray
    scalars: Upload
    nbytes: IntArray
    finite: Tensor
    sums: list[PartialSums]


class UploadSums:
    """Decodes a round's client uploads as they arrive, and adds them to running weighted sums.

    This avoids holding one update per client in memory, if the strategy needs only the sums. In all
    methods, noise means the uniform random numbers that the compressor used for encoding.
    """

    def __init__(
        self,
        sim: RoundSetup,
        state: RunState,
        plan: RoundPlan,
        members: IntArray,
        choice: Tree,
        max_norm: float | None = None,
        places: IntArray | None = None,
        separates_messages: bool = False,
    ) -> None:
        """Create empty sums.

        Args:
            sim: The run.
            state: Its state before the round.
            plan: Plan of the round.
            members: Ids of the clients whose uploads are added, [S].
            choice: Index of the global model that each has chosen, [S]; () unless clients choose.
            max_norm: Updates are clipped to this norm; None disables clipping.
            places: Indices of the members whose uploads this process adds, [n]; None for all.
            separates_messages: Whether `put` leaves the messages to calls of `add_messages`.
        """
        self._sim = sim
        self._server = state.server
        self._max_norm = max_norm
        info = build_round_info(sim, state, plan, members, choice, lazy_models=True)
        self._info = info._replace(choices=choice)
        self._clip_norm = get_clipping_norm(sim.strategy, state.server)
        self._clients = copy_to_device(torch.from_numpy(members), sim.start.device)
        self._nbytes = np.zeros(len(members), dtype=np.int64)
        self._finite = torch.ones_like(self._clients, dtype=torch.bool)
        self._local_indices = np.arange(len(members)) if places is None else places
        order = argsort_by_most_steps(plan.steps_of(members)[self._local_indices])
        self._blocks = RowReorderBuffer(order, count_rows_per_block(len(sim.start)))
        self._locator = RowLocator(self._local_indices[order])
        self._separates_messages = separates_messages
        # Ranks compare weights on the host, since they send only the sums that are read.
        self._compares_on_host = sim.start.is_cpu or places is not None
        # The weights [S] of each sum; empty before the first upload.
        self._weights: list[Tensor] = []
        # A `RunningSums` for the decoded messages, and one for each reported vector.
        self._changes: Tree = ()
        self._reports: Tree = ()
        # The stacks [S] of the uploads' single numbers.
        self._scalars: Tree = ()

    def put(self, places: IntArray, rows: tuple[Upload, Tensor]) -> None:
        """Add the uploads and noise [n, ...] at these indices [n] among this process's members."""
        for block, (uploads, noise) in self._blocks.add_and_pop_blocks(places, rows):
            self._add_block(self._local_indices[block], uploads, noise)

    def add_messages(self, places: IntArray, messages: Tree, noise: Tensor) -> None:
        """Decode and add the messages [n, ...] of the members with these indices in the cohort."""
        changes = self._decode(messages, noise)
        if is_absent(self._changes):
            self._changes = self._create_sums()
        # The guard and adaptive clipping read the norms from before the clipping.
        norms = l2_norm(changes.to(self._sim.start.dtype))
        terms = changes if self._clip_norm is None else clip_rows(changes, norms, self._clip_norm)
        self._changes.add(self._locator.locate(places, norms.device), terms, norms)

    def start_all_reduce(
        self, ranks: Ranks, shares: list[IntArray], previous: PreviousSums
    ) -> None:
        """Start to sum the decoded messages over all ranks, before `start_join`.

        `shares` holds the member indices of each rank.
        """
        if len(shares[ranks.rank]) == 0:
            self._changes.clear()
        previous.confirm_new_count(ranks, len(self._weights))
        self._changes.start_all_reduce(ranks.start_sum)

    def start_join(
        self, ranks: Ranks, shares: list[IntArray], previous: PreviousSums
    ) -> Callable[[], None]:
        """Start to merge the sums and numbers of all ranks; return the function that waits.

        The server reads only some of the sums. Those that it read in the previous round travel
        now, and any other one when it is read.

        Args:
            ranks: The process group.
            shares: The member indices of each rank.
            previous: The sums of the previous round; replaced by this round's.
        """
        if len(shares[ranks.rank]) == 0:
            tree_map(RunningSums.clear, self._reports if self._separates_messages else self._sums)
        lengths = tree_map(lambda sums: sums.lengths, self._sums)
        member_values = self._scalars, torch.from_numpy(self._nbytes), self._finite, lengths
        rank_values = take(member_values, torch.from_numpy(self._local_indices))
        wait_for_values = ranks.start_gathering_rows(rank_values, shares)
        all_sums = cast(list[RunningSums], [*leaves(self._sums)])
        awaits_weights = _has_target_counts_or_start_loss(self._scalars)

        def start_sums() -> None:
            previous.confirm_new_count(ranks, len(self._weights))
            for sums, indices in zip(all_sums, previous.read_indices, strict=False):
                sums.start_all_reduce(ranks.start_sum, indices)
            previous.read_indices = [sums.read_indices for sums in all_sums]

        def wait() -> None:
            self._scalars, nbytes, self._finite, all_lengths = wait_for_values()
            self._nbytes = nbytes.numpy()
            if awaits_weights:
                # Each rank has scaled its sums by the reports that it knew.
                self._reweigh()
                start_sums()
            for sums, norms in zip(all_sums, leaves(all_lengths), strict=True):
                sums.all_reduce(norms, ranks.all_reduce_sum)

        if not awaits_weights:
            start_sums()
        return wait

    def build_partial(self) -> PartialUploads:
        """Return what this process has added, for `join_partials` in another one."""
        indices = self._local_indices
        places = locate_rows(indices, self._clients.device)
        scalars, finite = copy_to_host(take((self._scalars, self._finite), places))
        sums = [cast(RunningSums, one).build_partial(places) for one in leaves(self._sums)]
        return PartialUploads(indices, scalars, self._nbytes[indices], finite, sums)

    def join_partials(self, partials: Sequence[PartialUploads]) -> None:
        """Add the sums of other processes in this order; together they have every member once.

        Raises:
            ValueError: A process has used other weights than those of the round.
        """
        like = self._sim.start
        numbers = ((one.places, (one.scalars, one.finite)) for one in partials)
        self._scalars, self._finite = copy_to_device(
            assemble_rows(numbers, len(self._clients)), like.device
        )
        if _has_target_counts_or_start_loss(self._scalars):
            self._reweigh()
        _, (*reports, _, _, _) = self._sim.messages.upload.sample
        samples = like, tuple(reports)
        self._changes, self._reports = tree_map(lambda _: self._create_sums(), samples)
        for one in partials:
            self._nbytes[one.places] = one.nbytes
            places = locate_rows(one.places, like.device)
            for sums, part, row in zip(leaves(self._sums), one.sums, leaves(samples), strict=True):
                cast(RunningSums, sums).add_partial(places, part, row.dtype)

    def build_summed_upload(self) -> tuple[Upload, Tensor]:
        """Return an `Upload` that holds the sums, and an empty tensor [S, 0] as its noise."""
        inner, correction, buffers = self._reports
        message = SummedMessages(self._changes, self._nbytes, self._finite)
        uploads = self._scalars._replace(
            message=message, inner=inner, correction=correction, buffers=buffers
        )
        return uploads, self._sim.start.new_zeros(len(self._nbytes), 0)

    @property
    def _sums(self) -> Tree:
        return self._changes, self._reports

    def _add_block(self, indices: IntArray, uploads: Upload, noise: Tensor) -> None:
        """Add a block of uploads to the sums, and record their sizes and scalar values."""
        places = self._locator.locate(indices, self._clients.device)
        count = len(self._nbytes)
        check_uploads_survive_packing(self._sim, self._info.round_index, uploads)
        self._nbytes[indices] = self._sim.messages.count_upload_bytes(uploads)
        reports = uploads.inner, uploads.correction, uploads.buffers
        scalars = uploads._replace(message=(), inner=(), correction=(), buffers=())
        # The first member's numbers stand in for those that have not arrived.
        self._scalars = self._scalars or tree_map(lambda t: t[0].repeat(count), scalars)
        for whole, part in zip(leaves(self._scalars), leaves(scalars), strict=True):
            write_rows(whole, places, part)
        changes_weights = _has_target_counts_or_start_loss(scalars)
        if changes_weights or reports != ((), (), ()):
            write_rows(self._finite, places, has_finite_auxiliary_values(uploads))
        if changes_weights:
            self._reweigh()
        if is_absent(self._reports):
            self._reports = tree_map(lambda _: self._create_sums(), reports)
        for sums, rows in zip(leaves(self._reports), leaves(reports), strict=True):
            add_rows_to_sums(cast(RunningSums, sums), places, rows)
        if not self._separates_messages:
            self.add_messages(indices, uploads.message, noise)

    def _create_sums(self) -> RunningSums:
        self._weights = self._weights or drop_proportional_weights(
            self._compute_weights(self._info), None if self._compares_on_host else is_
        )
        return (RunningSums if self._compares_on_host else DeviceSums)(self._weights)

    def _reweigh(self) -> None:
        """Update the weights with the targets and losses that were reported so far."""
        info = reweight_by_target_counts(self._sim, self._info, self._scalars)
        self._weights = self._compute_weights(info._replace(losses=self._scalars.start_loss))
        tree_map(lambda sums: sums.reweigh(self._weights), self._sums)

    def _compute_weights(self, info: Round) -> list[Tensor]:
        return list_sum_weights(self._sim.strategy, self._server, self._clients, info)

    def _decode(self, message: Tree, noise: Tensor) -> Tensor:
        """Decode messages to updates [n, P], clipped to the maximum norm if there is one."""
        if not isinstance(message, Dense):
            # A decoder may compute products, whose rounding may depend on where a view begins.
            message = tree_map(torch.clone, message)
        changes = self._sim.strategy.uplink.decode_rows(message, noise, len(self._sim.start))
        return changes if self._max_norm is None else changes.renorm(2, 0, self._max_norm)


def _has_target_counts_or_start_loss(uploads: Upload) -> bool:
    """Return whether the uploads carry values on which the aggregation weights may depend.

    These are the number of labels or tokens behind a gradient, and a client's loss before training.
    """
    return (uploads.targets, uploads.start_loss) != ((), ())
