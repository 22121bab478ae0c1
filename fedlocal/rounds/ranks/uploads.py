"""Give every rank the uploads of a whole cohort, as sums or as a stack.

A message is sent separately from the rest of its upload, so that it can travel during the local
steps. All ranks must call `send_messages` and `start_receiving` together.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from fedlocal.rounds.cohort import draw_uplink_randomness
from fedlocal.rounds.ranks.outboxes import MessageReceiver, create_outbox
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.rounds.round_setup import RoundSetup
from fedlocal.rounds.run_state import RoundPlan, Upload
from fedlocal.rounds.upload_sums import UploadSums
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.running_sums import count_rows_per_block
from fedlocal.vectors.stacking import StackBuilder, assemble_rows
from fedlocal.vectors.trees import Tree, take

# Waits for the transfers, and returns the uploads and the noise of all members.
UploadReceiver = Callable[[], tuple[Upload, Tensor]]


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
        self._outbox = create_outbox(sim, population.ranks, shares, plan.steps)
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
