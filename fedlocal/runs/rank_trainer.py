"""The trainer of one rank of a run with several processes."""

from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from time import perf_counter
from typing import cast

import torch

from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.evaluations.evaluated_model import can_client_models_differ
from fedlocal.rounds.exchanged_bytes import (
    add_exchanged_bytes,
    get_exchanged_bytes,
    has_exchanged_bytes,
)
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.metrics import Row, evaluate_run_state
from fedlocal.rounds.plain_runs import derive_single_process_run
from fedlocal.rounds.population import InProcessPopulation
from fedlocal.rounds.progress import Progress, map_client_tables
from fedlocal.rounds.ranks.flags import RoundFlags
from fedlocal.rounds.ranks.group import (
    Ranks,
    all_gather_values,
    all_gather_warnings,
    broadcast_from_rank_zero,
)
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.rounds.ranks.state_file import ReceivedStateStore
from fedlocal.rounds.ranks.tables import PartialTable, collect_states
from fedlocal.rounds.ranks.transfers import SENT_BYTES
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.runtime_interface import Runner
from fedlocal.rounds.simulation import Simulation
from fedlocal.rounds.trace_status import get_eager_fallback_reason
from fedlocal.runs.checkpoints.checkpoint import Checkpoint, save_checkpoint
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.global_weights import collect_strategy_weights
from fedlocal.runs.checkpoints.journal import Journal
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.run_result import build_run_result
from fedlocal.runs.slot_trainer import SlotTrainer
from fedlocal.runtime.distributed import DistributedRunner, can_shard_clients
from fedlocal.utils.deviations import DeviationRefused, defer_refusals


class RankTrainer(SlotTrainer):
    """Computes the rounds of a distributed run on one rank, together with the other ranks.

    All ranks must call `step`, `evaluate`, `save` and `conclude` together. Results and models are
    built by one process alone, from a complete table of client states.

    Attributes:
        ranks: The process group of the run.
        flags: The flags that the ranks share in every round.
        keeps_snapshots: Whether a callback on any rank may read or keep the states of a round.
        returns_results: Whether every rank returns a `Result`; otherwise rank 0 writes its files.
        offload_folder: Folder to which client states are offloaded; None keeps them in memory.
        refusals: The messages of all ranks that have refused the latest round.
    """

    def __init__(
        self, sim: Simulation, ranks: Ranks, keeps_snapshots: bool, returns_results: bool
    ) -> None:
        super().__init__(sim)
        self.ranks = ranks
        self.keeps_snapshots = keeps_snapshots
        self.returns_results = returns_results
        self.offload_folder = cast(InProcessPopulation, sim.population).spill
        self._distributed_runner: Runner | None = None
        self._journal = Journal()
        self.flags = RoundFlags()
        self._shared_eager_reason = ""
        self._has_any_stopped_tracing = self.flags.add(self._has_stopped_tracing)
        self.refusals: list[str] = []

    def run_round(
        self, sim: Simulation, progress: Progress, release: bool
    ) -> tuple[RunState, Row, RoundRecord]:
        can_release = release and not self.keeps_snapshots
        self._shared_eager_reason = get_eager_fallback_reason(progress.state)
        # A rank that refuses completes the round, so that all can save the states from before it.
        own_refusals: list[str] = []
        may_refuse = sim.objective.writes.needs_watch
        with defer_refusals(own_refusals) if may_refuse else nullcontext():
            state, row, record = super().run_round(sim, progress, can_release)
        self.flags.receive(self.ranks)
        if may_refuse and any(self.ranks.start_max([len(own_refusals)])()):
            self.refusals = [*chain.from_iterable(all_gather_values(own_refusals))]
            raise DeviationRefused(self.refusals[0])
        if self._may_have_fine_tuned(state):
            # These steps come after the flags were sent, and can stop the tracing too.
            self.flags.receive(self.ranks)
        state = add_exchanged_bytes(state, SENT_BYTES.pop())
        # All ranks stop tracing together, since only the state of rank 0 is stored.
        if self._has_any_stopped_tracing():
            for reason, affected in all_gather_values(
                (sim.tracing.reason, sim.tracing.affected_rounds)
            ):
                sim.tracing.stop(reason, affected)
        return sim.tracing.store_reason(state), self._share_deciding_row(state, row), record

    def evaluate(self, state: RunState) -> Row:
        assert self.running_sim is not None, "an evaluation follows a round"
        return evaluate_run_state(self.running_sim, state)

    def build_result(self, progress: Progress) -> Result:
        return build_run_result(self._single_process_sim, progress)

    def save(self, progress: Progress, folder: Path | None) -> None:
        """Write the complete checkpoint on rank 0, which alone has a folder.

        The states of the other ranks pass through a temporary file, a piece at a time.
        """
        began = perf_counter()
        all_gather_warnings()
        file = ReceivedStateStore(self.offload_folder or (folder and folder.parent))
        progress = _gather_client_states(
            progress, target_rank=0, offload_file=file, stay_mapped=self.offload_folder is not None
        )
        if folder is not None:
            # The checkpoint includes its own transfer, which the running count gets a round later.
            progress = _add_inter_rank_bytes(progress, SENT_BYTES.count)
            weights = collect_strategy_weights(self._single_process_sim, progress.state)
            checkpoint = Checkpoint(self._identity, progress, weights)
            save_checkpoint(folder, checkpoint, self._journal, file.evict)
        if self._previous_round_end is not None:
            # A clock is fitted to short runs, which send their states far more often than others.
            self._previous_round_end += perf_counter() - began

    def conclude(self, progress: Progress) -> Progress:
        all_gather_warnings()
        sim = self.sim
        has_models = sim.has_personal or sim.strategy.companion is not None
        if self.returns_results or has_models or can_client_models_differ(sim, progress.state):
            target = None if self.returns_results else 0
            progress = _gather_client_states(
                progress, target, ReceivedStateStore(self.offload_folder), stay_mapped=True
            )
        counted = get_exchanged_bytes(progress.state)
        local_total = counted + SENT_BYTES.pop()
        wait_for_total = self.ranks.start_max([0 if self.ranks.rank else local_total])
        # No process may end while another one still receives its states.
        (total,) = wait_for_total()
        return _add_inter_rank_bytes(progress, total - counted)

    @property
    def runner(self) -> Runner:
        """The runner that trains the clients; the distributed runner if clients are sharded."""
        return self._distributed_runner or super().runner

    def select_population(self, sim: Simulation) -> Simulation:
        if not can_shard_clients(sim):
            return sim
        runner = cast(DistributedRunner, sim.runner)
        self._distributed_runner = runner
        threads = min(all_gather_values(torch.get_num_threads()))
        population = RankPopulation(
            self.offload_folder, ranks=self.ranks, threads=threads, flags=self.flags
        )
        sharded_sim = replace(derive_single_process_run(sim), population=population)
        vars(sharded_sim).update(runner=runner.inner, watch=sim.watch, tracing=sim.tracing)
        return sharded_sim

    def _spans_processes(self) -> bool:
        return True

    def _has_stopped_tracing(self) -> bool:
        """Return whether this rank has stopped tracing in the current round."""
        assert self.running_sim is not None, "flags are read in a round"
        return self.running_sim.tracing.reason != self._shared_eager_reason

    def _may_have_fine_tuned(self, state: RunState) -> bool:
        """Return whether the round that ended in `state` may have trained in its evaluation."""
        sim = self.sim
        can_train = sim.evaluate.fine_tune_steps or sim.strategy.companion is not None
        return bool(can_train) and self._may_be_evaluated(state)

    def _may_be_evaluated(self, state: RunState) -> bool:
        """Return whether any rank may evaluate this state; all ranks get the same answer."""
        return self._has_unequal_evaluations or self.settings.is_evaluated(state)

    @cached_property
    def _has_unequal_evaluations(self) -> bool:
        """True if a script evaluates more often on some ranks; all must read this together."""
        return len({*all_gather_values(self.sim.evaluate.every)}) > 1

    def _share_deciding_row(self, state: RunState, row: Row) -> Row:
        """Return the metrics of rank 0 if they may select the best or last round; else `row`.

        Metrics may differ between ranks, and all must select the same rounds.
        """
        columns = [self.sim.goal.column] if self.sim.goal.is_set else []
        if self.sim.keep_best is not None:
            columns.append(self.sim.keep_best.column)
        has_value = any(row.get(column) is not None for column in columns)
        if not columns or not (self._may_be_evaluated(state) or has_value):
            return row
        # The times of two ranks in one history would not always increase.
        local_time = {} if "wall_seconds" in columns else {"wall_seconds": row["wall_seconds"]}
        return broadcast_from_rank_zero(row) | local_time

    @cached_property
    def _single_process_sim(self) -> Simulation:
        """The run as a single process, without ranks."""
        return derive_single_process_run(self.sim).with_runner_of(self.sim)

    @cached_property
    def _identity(self) -> Identity:
        """The digests of the run's settings and data, which every checkpoint stores."""
        return self.identify()


def _add_inter_rank_bytes(progress: Progress, nbytes: int) -> Progress:
    """Return the progress with `nbytes` added to its counter of bytes sent between ranks.

    Progress without such a counter is returned unchanged.
    """
    if not has_exchanged_bytes(progress.state):
        return progress
    return progress._replace(state=add_exchanged_bytes(progress.state, nbytes))


def _gather_client_states(
    progress: Progress, target_rank: int | None, offload_file: ReceivedStateStore, stay_mapped: bool
) -> Progress:
    """Return the progress with the client states of all ranks, gathered on rank `target_rank`.

    Args:
        progress: This rank's progress, which may hold only its own clients' states.
        target_rank: The receiving rank; None for all ranks. Other ranks keep their partial states.
        offload_file: Temporary storage on disk for large received states.
        stay_mapped: Whether to mark those states as offloaded, so that they stay memory-mapped.
    """

    def collect(table: ClientTable) -> ClientTable:
        if not isinstance(table, PartialTable):
            return table
        return collect_states(table, target_rank, offload_file, stay_mapped)

    return map_client_tables(progress, collect)
