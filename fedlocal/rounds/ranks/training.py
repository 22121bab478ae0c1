"""A rank's part of a round: train its share of the cohort, and exchange the uploads.

Every rank gets the uploads of the whole cohort, as sums or as a stack. A message is sent separately
from the rest of its upload, so that it can travel during the local steps. All ranks must call
`send_messages` and `start_receiving` together.
"""

import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import chain, starmap
from math import ceil

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.precision import use_product_precision
from fedlocal.rounds.client.client import encode_start_model
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.cohorts.cohort import (
    add_client_axis_to_broadcast,
    build_cohort_work,
    draw_uplink_randomness,
    get_consumed_batch_counts,
    restrict_plan_members,
)
from fedlocal.rounds.cohorts.memory_needs import list_individual_update_readers
from fedlocal.rounds.cohorts.population import BroadcastReceivers, build_broadcast_receivers
from fedlocal.rounds.cohorts.streaming import UploadSums, create_state_buffer_pool, train_groups
from fedlocal.rounds.interfaces import CohortWork, RoundSetup, argsort_by_most_steps
from fedlocal.rounds.ranks.exchange import (
    Exchange,
    choose_rank_exchange,
    measure_rank_message_size,
    try_pack_losslessly,
    unpack_messages,
)
from fedlocal.rounds.ranks.group import Ranks
from fedlocal.rounds.ranks.population import PartialTable, RankPopulation, replicate_states
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.component import find_custom_components
from fedlocal.slots.compress.base import Dense
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.rows import (
    RowReorderBuffer,
    StackBuilder,
    assemble_rows,
    pick_rows,
    unwrap_shared_rows,
)
from fedlocal.vectors.running_sums import count_rows_per_block, is_too_large_to_stack
from fedlocal.vectors.trees import (
    Tree,
    concatenate,
    leaves,
    map_rows,
    take,
    tree_map,
    unflatten_like,
)

# Waits for the transfers, and returns the uploads and the noise of all members.
UploadReceiver = Callable[[], tuple[Upload, Tensor]]

# Waits for the messages of all ranks, and yields them in the same blocks on every rank: their
# indices in the cohort, [n], and their tensors, [n, ...].
MessageReceiver = Callable[[], Iterator[tuple[IntArray, Tree]]]
# Precedes a block of messages: whether it is packed, and its length.
_PREFIX = struct.Struct("<?Q")


def train_and_exchange_uploads(
    sim: Simulation, population: RankPopulation, state: RunState, plan: RoundPlan
) -> tuple[ClientTable, Answers]:
    """Train the round's clients that belong to this rank, and exchange uploads with all ranks.

    All ranks must call this together. They wait once, after all transfers have started. Short
    transfers start first, so that they do not queue behind long ones.

    Returns:
        This rank's updated table of client states, and the replies of all clients of the round. The
        replies are the same on every rank.
    """
    members = plan.members
    table = state.clients
    ranks = population.ranks.start_agreement_check(unwrap_shared_rows(state.server.anchor), members)
    population = replace(population, ranks=ranks)
    if len(members) == 0:
        population.flags.send(ranks)
        ranks.confirm_agreement()
        return population.train(sim, state, plan)
    # Clients without a state can train on any rank, so their cohort is divided evenly.
    shares = ranks.partition_clients(np.arange(len(members)) if table.is_empty else members)
    places = ranks.select_rows(shares)
    # A rank without a member trains a throwaway client to get the shapes of the uploads.
    is_idle = len(shares[ranks.rank]) == 0
    old_states = ClientTable.of(table.fresh, len(table)) if is_idle else table
    cohort = build_broadcast_receivers(
        sim, state._replace(clients=old_states), restrict_plan_members(plan, places)
    )
    positions = get_consumed_batch_counts(sim, state, cohort.plan.members)
    work = build_cohort_work(
        sim, plan, lazy_noise=True, member_indices=places, consumed_batches=positions
    )

    uploads = create_upload_exchanger(sim, population, state, plan, shares, cohort.choice)
    early_messages = None
    if sim.once(choose_population_exchange).overlaps:
        early_messages = _encode_before_training(
            cohort, old_states, work, uploads.put_messages, offload_folder=population.spill
        )
        uploads.send_messages()
    new_states = train_groups(cohort, old_states, work, uploads.put, early_messages)
    population.flags.send(ranks)
    receive_uploads = uploads.start_receiving()
    answers = Answers(members, plan.invited, *receive_uploads())

    table = table if is_idle else new_states
    if not (isinstance(table, PartialTable) or table.is_empty):
        table = replicate_states(
            table, members, ranks, population.spill, sim.once(create_state_buffer_pool)
        )
    return table, answers


def choose_population_exchange(sim: RoundSetup) -> Exchange:
    """Choose what the ranks of a run's `RankPopulation` send each other, and when."""
    assert isinstance(sim.population, RankPopulation)
    return choose_rank_exchange(sim, sim.population.ranks.keeps_updates_on_device)


def create_upload_exchanger(
    sim: RoundSetup,
    population: RankPopulation,
    state: RunState,
    plan: RoundPlan,
    indices_by_rank: list[IntArray],
    chosen_model_indices: Tree,
) -> UploadExchanger:
    """Create the object that collects a round's client uploads and exchanges them between ranks.

    It either all-gathers the encoded updates, or all-reduces their sums. `indices_by_rank` holds
    each rank's indices in `plan.members`. `chosen_model_indices` holds the global model that each
    of this rank's clients has chosen; () unless clients choose.
    """
    if sim.once(list_individual_update_readers):
        return AllGatherExchanger(sim, plan, None, population, indices_by_rank)
    ranks = population.ranks
    exchange = sim.once(choose_population_exchange)
    sums = UploadSums(
        sim,
        state,
        plan,
        plan.members,
        choice=ranks.gather_rows(chosen_model_indices, indices_by_rank),
        places=ranks.select_rows(indices_by_rank),
        separates_messages=exchange.overlaps or exchange.form == "messages",
    )
    if exchange.form == "messages":
        return AllGatherExchanger(sim, plan, sums, population, indices_by_rank)
    return AllReduceExchanger(sums, population, indices_by_rank)


class UploadExchanger(ABC):
    """Collects the uploads of this rank's clients in a round, and exchanges them with all ranks.

    In all methods, `rows` [n] are indices among the clients that this rank trains, and noise means
    the uniform random numbers that the compressor used for encoding.
    """

    @abstractmethod
    def put_messages(self, rows: IntArray, messages: Tree, noise: Tensor) -> None:
        """Add encoded messages, and the noise that encoded them."""

    @abstractmethod
    def send_messages(self) -> None:
        """Start the transfer of the messages, if it is to begin before `start_receiving`."""

    @abstractmethod
    def put(self, rows: IntArray, trained: tuple[Upload, Tensor]) -> None:
        """Add uploads and their noise after the local steps."""

    @abstractmethod
    def start_receiving(self) -> UploadReceiver:
        """Start the remaining transfers, and return the function that waits for all."""


class AllReduceExchanger(UploadExchanger):
    """Exchanges uploads by all-reduce: each rank decodes and sums its clients' messages."""

    def __init__(
        self, sums: UploadSums, population: RankPopulation, shares: list[IntArray]
    ) -> None:
        self._sums = sums
        self._ranks = population.ranks
        self._previous_sums = population.previous_sums
        self._shares = shares

    def put_messages(self, rows: IntArray, messages: Tree, noise: Tensor) -> None:
        places = self._ranks.select_rows(self._shares)[rows]
        self._sums.add_messages(places, messages, noise)

    def send_messages(self) -> None:
        self._sums.start_all_reduce(self._ranks, self._shares, self._previous_sums)

    def put(self, rows: IntArray, trained: tuple[Upload, Tensor]) -> None:
        self._sums.put(rows, trained)

    def start_receiving(self) -> UploadReceiver:
        wait_for_sums = self._sums.start_join(self._ranks, self._shares, self._previous_sums)

        def receive() -> tuple[Upload, Tensor]:
            wait_for_sums()
            return self._sums.build_summed_upload()

        return receive


class AllGatherExchanger(UploadExchanger):
    """Exchanges uploads by all-gather: every rank receives all encoded messages."""

    def __init__(
        self,
        sim: RoundSetup,
        plan: RoundPlan,
        sums: UploadSums | None,
        population: RankPopulation,
        shares: list[IntArray],
    ) -> None:
        """Add the uploads to `sums`, or stack them if that is None."""
        self._sim = sim
        self._plan = plan
        self._population = population
        self._shares = shares
        self._uploads = sums or StackBuilder(len(population.ranks.select_rows(shares)))
        ranks = population.ranks
        if not ranks.keeps_updates_on_device and sim.once(measure_rank_message_size).is_packed:
            self._outbox = PackedOutbox(sim, ranks, shares, plan.steps)
        else:
            self._outbox = TensorOutbox(ranks, shares)
        self._receive_messages: MessageReceiver | None = None

    def put_messages(self, rows: IntArray, messages: Tree, noise: Tensor) -> None:
        self._outbox.put(rows, messages)

    def send_messages(self) -> None:
        self._receive_messages = self._outbox.send()

    def put(self, rows: IntArray, trained: tuple[Upload, Tensor]) -> None:
        uploads, _ = trained
        if self._receive_messages is None:
            self._outbox.put(rows, uploads.message)
        if isinstance(self._uploads, StackBuilder):
            self._uploads.put(rows, uploads._replace(message=()))
        else:
            self._uploads.put(rows, trained)

    def start_receiving(self) -> UploadReceiver:
        if isinstance(self._uploads, StackBuilder):
            return self._start_stacking(self._uploads)
        return self._start_summing(self._uploads)

    def _start_stacking(self, local_reports: StackBuilder) -> UploadReceiver:
        """Start the transfers; the receiver returns the members' uploads stacked, [S, ...]."""
        members = self._plan.members
        ranks = self._population.ranks
        receive_reports = ranks.start_gathering_rows(local_reports.rows, self._shares)
        receive_messages = self._receive_messages or self._outbox.send()

        def receive() -> tuple[Upload, Tensor]:
            reports = receive_reports()
            messages = assemble_rows(receive_messages(), len(members))
            return reports._replace(message=messages), self._draw_noise(members)

        return receive

    def _start_summing(self, sums: UploadSums) -> UploadReceiver:
        """Start the transfers; the receiver adds the messages of all ranks to `sums`."""
        population = self._population
        wait_for_reports = sums.start_join(population.ranks, self._shares, population.previous_sums)
        receive_messages = self._receive_messages or self._outbox.send()

        def receive() -> tuple[Upload, Tensor]:
            # The weights may depend on what the clients of other ranks report.
            wait_for_reports()
            # All ranks need the same bits, and rounding may depend on the number of threads.
            with _limit_threads(population.threads):
                self._add_messages(sums, receive_messages)
            return sums.build_summed_upload()

        return receive

    def _add_messages(self, sums: UploadSums, receive_messages: MessageReceiver) -> None:
        """Add the messages of all ranks to `sums`; the last block is freed on return."""
        width = count_rows_per_block(len(self._sim.start))
        for places, messages in receive_messages():
            for first in range(0, len(places), width):
                block = slice(first, first + width)
                noise = self._draw_noise(self._plan.members[places[block]])
                sums.add_messages(places[block], take(messages, block), noise)

    def _draw_noise(self, clients: IntArray) -> Tensor:
        """Redraw the random numbers with which these clients have encoded their messages."""
        return draw_uplink_randomness(self._sim, self._plan.round_index, clients)


@contextmanager
def _limit_threads(count: int) -> Iterator[None]:
    """Let torch use at most `count` threads within the context."""
    before = torch.get_num_threads()
    if before <= count:
        yield
        return
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)


class TensorOutbox:
    """Collects the encoded updates of this rank's clients, and all-gathers them as plain tensors.

    It is used where bit packing would not shorten the updates or would change them, and where the
    copy to the CPU that packing needs would take longer than the transfer.
    """

    def __init__(self, ranks: Ranks, shares: list[IntArray]) -> None:
        self._ranks = ranks
        self._shares = shares
        self._stack = StackBuilder(len(ranks.select_rows(shares)))

    def put(self, rows: IntArray, messages: Tree) -> None:
        """Add the messages [n, ...] that have these indices in this rank's share."""
        self._stack.put(rows, messages)

    def send(self) -> MessageReceiver:
        """Start the transfer, on all ranks together; return a function that waits for it."""
        wait = self._ranks.start_gathering_rows(self._stack.rows, self._shares)
        everyone = np.arange(sum(map(len, self._shares)))
        return lambda: iter([(everyone, wait())])


class PackedOutbox:
    """Collects the compressed updates of this rank's clients, and all-gathers them bit-packed.

    To bound memory, updates are packed as their clients finish, and unpacked a block of clients at
    a time.
    """

    def __init__(
        self, sim: RoundSetup, ranks: Ranks, shares: list[IntArray], steps: IntArray
    ) -> None:
        self._ranks = ranks
        self._sim = sim
        self._sample, _ = sim.messages.upload.sample
        self._block_size = count_rows_per_block(len(sim.start))
        # Each rank packs its messages in the order in which its clients train.
        self._orders = [share[argsort_by_most_steps(steps[share])] for share in shares]
        self._blocks = RowReorderBuffer(
            argsort_by_most_steps(steps[shares[ranks.rank]]), self._block_size
        )
        self._payload = bytearray()
        # The block that this rank has packed last, which it need not unpack again.
        self._last_block: Tree = ()
        # Blocks that packing would change. Their tensors follow the payloads.
        self._unpackable: list[Tree] = []

    def put(self, rows: IntArray, messages: Tree) -> None:
        """Add the messages [n, ...] that have these indices in this rank's share."""
        if len(self._orders[self._ranks.rank]) == 0:
            return
        for places, block in self._blocks.add_and_pop_blocks(rows, messages):
            self._payload += self._serialize(block, len(places))

    def send(self) -> MessageReceiver:
        """Start the transfer, on all ranks together; return a function that waits for it."""
        lengths = self._measure_payloads()
        if lengths is not None:
            self._payload += bytes(lengths[self._ranks.rank] - len(self._payload))
        payload = torch.from_numpy(np.frombuffer(self._payload, np.uint8))
        wait = self._ranks.start_gathering_bytes(payload, lengths)

        def receive() -> Iterator[tuple[IntArray, Tree]]:
            blocks = chain.from_iterable(starmap(self._read_blocks, enumerate(wait())))
            if sum(map(len, self._orders)) > self._block_size:
                return blocks
            # Decoding a few short messages takes hardly longer than decoding one.
            places, messages = zip(*blocks, strict=True)
            return iter([(np.concatenate(places), concatenate([*messages]))])

        return receive

    def _measure_payloads(self) -> list[int] | None:
        """Return each rank's padded length, which saves an exchange; None if lengths vary."""
        size = self._sim.once(measure_rank_message_size)
        if size.shortest < size.longest:
            return None
        counts = map(len, self._orders)
        return [
            count * size.longest + ceil(count / self._block_size) * _PREFIX.size for count in counts
        ]

    def _serialize(self, messages: Tree, count: int) -> bytes:
        """Return a packed block with its prefix; only the prefix if packing changes a value."""
        if forms := try_pack_losslessly(self._sim, messages, count):
            packed, self._last_block = forms
            return _PREFIX.pack(True, len(packed)) + packed
        self._unpackable.append(tree_map(lambda tensor: tensor.cpu().clone(), messages))
        return _PREFIX.pack(False, 0)

    def _read_blocks(self, rank: int, payload: Tensor) -> Iterator[tuple[IntArray, Tree]]:
        """Unpack a rank's payload; yield each block's indices in the cohort and its messages."""
        order = self._orders[rank]
        is_local = rank == self._ranks.rank
        data = payload.cpu().numpy().data
        end = 0
        for first in range(0, len(order), self._block_size):
            indices = order[first : first + self._block_size]
            is_packed, length = _PREFIX.unpack_from(data, end)
            start = end + _PREFIX.size
            end = start + length
            if not is_packed:
                sent = self._unpackable.pop(0) if is_local else ()
                messages = unflatten_like(
                    self._sample, self._ranks.transfer_tensors([*leaves(sent)], rank, target=None)
                )
            elif is_local and indices[-1] == order[-1]:
                messages = self._last_block
            else:
                messages = unpack_messages(self._sim, data[start:end], len(indices))
            yield indices, tree_map(lambda tensor: tensor.to(self._sim.start.device), messages)


def _encode_before_training(
    cohort: BroadcastReceivers,
    states: ClientTable,
    work: CohortWork,
    put_messages: Callable[[IntArray, Tree, Tensor], None],
    offload_folder: str | None,
) -> ClientTable | None:
    """Encode the clients' messages before their local steps, so they can be sent during training.

    This serves overlapped strategies, whose message depends only on the model that a client starts
    from. The clients are encoded a block at a time. `put_messages` is called for each block with
    its indices in `cohort`, its messages and the compressor's random numbers. The result is
    offloaded if there is an `offload_folder`.

    Returns:
        A table with each client's `EarlyMessage`, by its index in `cohort`. None for a large cohort
        without compression, whose messages are recomputed later instead of stored.
    """
    sim = cohort.sim
    count = len(work.clients)
    sample, _ = sim.messages.upload.sample
    is_uncompressed = isinstance(sample, Dense) and sim.strategy.uplink.lossless
    stores_messages = not (is_uncompressed and is_too_large_to_stack(count, len(sim.start)))
    encode = map_rows(partial(encode_start_model, sim.strategy))
    starts = add_client_axis_to_broadcast(cohort.build_start_broadcast(lazy=True))
    # Only the steps of the shared parameters count. `steps` and `lr_sums` are both [S].
    steps = work.steps - work.personal_steps
    lr_sums = work.rates[:, work.personal_steps :].cumsum(1)[np.arange(count), steps - 1]
    inputs = starts, (sim.start.new_tensor(steps), sim.start.new_tensor(lr_sums)), work.noise
    order = argsort_by_most_steps(work.steps)
    block_size = sim.once(_choose_encoding_block_size)
    table = None
    for first in range(0, count, block_size):
        rows = order[first : first + block_size]
        broadcast, progress, noise = pick_rows(inputs, rows)
        with use_product_precision(sim.objective.precision), torch.no_grad():
            early = encode(states.take(work.clients[rows]), broadcast, progress, noise)
        put_messages(rows, early.message, noise)
        if stores_messages:
            table = table or ClientTable.of(take(early, 0), count)
            table = table.put(rows, tree_map(Tensor.contiguous, early), offload_folder)
    return table


def _choose_encoding_block_size(sim: Simulation) -> int:
    """Return how many clients' messages are encoded in one vectorized call.

    It is 1 with a user-defined aggregation rule or compressor, which may not support `torch.vmap`.
    Otherwise it follows from the model's size.
    """
    strategy = sim.strategy
    is_custom = find_custom_components(strategy.mixing) or find_custom_components(strategy.uplink)
    return 1 if is_custom else count_rows_per_block(len(sim.start))
