"""Start, resume and train a run on several ranks, of which only rank 0 has the run's folder."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from time import perf_counter
from typing import Any, NamedTuple, cast

import torch

from fedlocal.objective.network.frozen import compute_tensor_checksum
from fedlocal.rounds.client.monitors import get_eager_fallback_reason
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.cohorts.population import InProcessPopulation
from fedlocal.rounds.evaluations.evaluated_model import can_client_models_differ
from fedlocal.rounds.interfaces import Runner
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.messages.exchanged_bytes import (
    add_exchanged_bytes,
    get_exchanged_bytes,
    has_exchanged_bytes,
)
from fedlocal.rounds.metrics import Row, evaluate_run_state
from fedlocal.rounds.progress import Progress, map_client_tables
from fedlocal.rounds.ranks.exchange import (
    Exchange,
    choose_rank_exchange,
    describe_simulated_savings,
)
from fedlocal.rounds.ranks.group import (
    Ranks,
    RoundFlags,
    all_gather_values,
    all_gather_warnings,
    broadcast_from_rank_zero,
)
from fedlocal.rounds.ranks.population import (
    PartialTable,
    RankPopulation,
    ReceivedStateStore,
    collect_states,
    distribute_states,
    list_stored_clients,
)
from fedlocal.rounds.ranks.transfers import SENT_BYTES
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation, derive_single_process_run
from fedlocal.runs.callbacks.progress_checks import list_snapshot_keeping_callbacks
from fedlocal.runs.checkpoints.checkpoint import (
    Checkpoint,
    Journal,
    copy_progress_to_device,
    save_checkpoint,
)
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.private_resume import build_resumed_simulation
from fedlocal.runs.checkpoints.weights import collect_strategy_weights
from fedlocal.runs.loop import ActiveRun
from fedlocal.runs.record.description import compute_data_checksum
from fedlocal.runs.results.result import Result
from fedlocal.runs.results.run_result import build_run_result
from fedlocal.runs.trainers import SlotTrainer
from fedlocal.runtime.distributed import (
    DistributedRunner,
    can_shard_clients,
    has_multiple_ranks,
    list_sharding_obstacles,
    set_up_ranks,
)
from fedlocal.utils.checks import RankError
from fedlocal.utils.deviations import DeviationRefused, defer_refusals, refuse_deviation
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import leaves

log = get_logger(__name__)

# Key in `RunState.extensions` for the ranks' numbers of threads, where they differ.
THREAD_COUNTS_KEY = "threads of ranks"


class _StartMessage(NamedTuple):
    """The message with which rank 0 starts the other ranks.

    Attributes:
        progress: Progress of rank 0 on the CPU, without client states; None lets each rank create
            the initial state.
        threads: Number of torch threads of rank 0.
        is_finished: Whether no round is left to run.
        refusal: Why the run cannot start; "" if it can.
    """

    progress: Progress | None = None
    threads: int = 1
    is_finished: bool = False
    refusal: str = ""


@contextmanager
def forward_setup_errors_to_ranks(sim: object) -> Iterator[None]:
    """Context manager for rank 0 that reports an exception to the other ranks and re-raises it.

    It encloses the setup of a run, so that the other ranks do not keep waiting for its start.
    """
    try:
        yield
    except Exception as error:
        if has_multiple_ranks(sim):
            with suppress(RankError):
                broadcast_from_rank_zero(_StartMessage(refusal=str(error) or type(error).__name__))
        raise


def broadcast_run_start(
    run: ActiveRun | None,
    callbacks: Sequence[Any],
    result_on_all_ranks: bool,
    sends_state: bool = True,
) -> None:
    """On rank 0, send the run's state to the other ranks, and make `run` distributed in place.

    `run` is at its start or at its checkpoint, or None if it is finished. `callbacks` are the
    user's on this rank. Without `result_on_all_ranks`, only rank 0 has a result, and writes its
    files. Without `sends_state`, each rank creates the initial state.
    """
    if run is None:
        broadcast_from_rank_zero(_StartMessage(is_finished=True))
        return
    # The count of an earlier run in this process.
    SENT_BYTES.pop()
    progress = None
    if sends_state:
        progress = map_client_tables(
            run.progress, lambda table: ClientTable.of(table.fresh, len(table))
        )
        if run.trainer.settings.device.type != "cpu":
            progress = copy_progress_to_device(progress, torch.device("cpu"))
    assert isinstance(run.trainer, SlotTrainer)
    broadcast_from_rank_zero(_StartMessage(progress, torch.get_num_threads()))
    _distribute_run(run, callbacks, result_on_all_ranks)


def receive_run_start(
    sim: Simulation, callbacks: Sequence[Any], result_on_all_ranks: bool
) -> ActiveRun | None:
    """On a rank other than 0, wait for rank 0 to start the run, and return this rank's run.

    `sim` is the run as this rank has built it; see `broadcast_run_start` for the other arguments.

    Returns:
        The run at the same round as on rank 0; None if the run is already finished.

    Raises:
        ValueError: Rank 0 cannot start the run.
    """
    start = broadcast_from_rank_zero(_StartMessage())
    if start.refusal:
        raise ValueError(f"rank 0 cannot start the run: {start.refusal}")
    if start.is_finished:
        return None
    if (progress := start.progress) is None:
        run = SlotTrainer(sim).begin()
    else:
        if not sim.start.is_cpu:
            progress = copy_progress_to_device(progress, sim.start.device)
        run = ActiveRun(SlotTrainer(build_resumed_simulation(sim, progress)), progress)
    if run.progress.history:
        torch.set_num_threads(start.threads)
    _distribute_run(run, callbacks, result_on_all_ranks)
    return run


def _distribute_run(run: ActiveRun, callbacks: Sequence[Any], result_on_all_ranks: bool) -> None:
    """Replace a run's trainer by a `RankTrainer`, and distribute the client states to the ranks.

    All ranks must call this together. With `result_on_all_ranks`, every rank will build a `Result`,
    not only rank 0.
    """
    assert isinstance(run.trainer, SlotTrainer)
    sim = run.trainer.sim
    ranks = set_up_ranks(sim.start.device)
    _check_ranks_agree(sim)
    snapshot_keepers = {
        name
        for names in all_gather_values(list_snapshot_keeping_callbacks(callbacks))
        for name in names
    }
    keeps_snapshots = bool(snapshot_keepers)
    if ranks.rank == 0:
        has_client_states = not run.progress.state.clients.is_empty
        _warn_of_understated_traffic(sim, ranks, sorted(snapshot_keepers), has_client_states)
    trainer = RankTrainer(sim, ranks, keeps_snapshots, result_on_all_ranks)
    run.trainer = trainer
    shards_clients = can_shard_clients(sim) and not keeps_snapshots

    def distribute(table: ClientTable) -> ClientTable:
        stored_clients = broadcast_from_rank_zero(list_stored_clients(table))
        return distribute_states(
            table, stored_clients, ranks, shards_clients, trainer.offload_folder
        )

    progress = _restore_thread_counts(run.progress, ranks.rank, ranks.size)
    run.progress = map_client_tables(progress, distribute)


def _warn_of_understated_traffic(
    sim: Simulation, ranks: Ranks, callback_names: list[str], has_client_states: bool
) -> None:
    """Warn if an algorithm's communication savings are only simulated in a distributed run.

    The ranks then really send more bytes, or wait longer, than the run's metrics report.

    `callback_names` names the callbacks that may read the states of all clients.
    """
    if not isinstance(sim.runner, DistributedRunner):
        log.warning("every rank trains all clients, because they share a component's attributes")
        return
    obstacles = list_sharding_obstacles(sim)
    on_device = ranks.keeps_updates_on_device
    exchange = (
        Exchange("states", overlaps=False) if obstacles else choose_rank_exchange(sim, on_device)
    )
    readers = obstacles + [f"the callback {name}" for name in callback_names]
    state_readers = readers if has_client_states else []
    if line := describe_simulated_savings(sim, exchange, state_readers, on_device):
        log.warning("%s", line)


def _check_ranks_agree(sim: Simulation) -> None:
    """Refuse a run whose ranks differ in data, frozen or personal parameters, or buffers.

    An `AgreementCheck` cannot notice these differences. The user may accept them, because two
    machines may only have rounded their preprocessing differently.
    """
    tensors = *sim.objective.constants.values(), *leaves(sim.initial_parts)
    dense = (
        tensor for tensor in tensors if tensor.layout == torch.strided and not tensor.is_quantized
    )
    local_digests = {
        "examples, or another partition,": compute_data_checksum(sim),
        "frozen parameters, personal parameters or buffers": [*map(compute_tensor_checksum, dense)],
    }
    all_digests = all_gather_values(local_digests)
    for name, digest in all_digests[0].items():
        if others := [rank for rank, digests in enumerate(all_digests) if digests[name] != digest]:
            refuse_deviation(
                "other_data",
                f"rank {others[0]} has other {name} than rank 0, so the results mix different runs;"
                " give all processes the same files, and the same seed before they build data and"
                " model",
            )


def _restore_thread_counts(progress: Progress, rank: int, world_size: int) -> Progress:
    """Set torch's thread count to the one that the checkpoint stores for this rank, if any.

    The count affects rounding, so a resumed run must keep it. All ranks must call this together.

    Returns:
        The progress, whose state stores every rank's current count unless all counts are equal.
    """
    extensions = dict(progress.state.extensions)
    stored_counts = extensions.pop(THREAD_COUNTS_KEY, ())
    if len(stored_counts) == world_size:
        torch.set_num_threads(stored_counts[rank])
    counts = tuple(all_gather_values(torch.get_num_threads()))
    if len(set(counts)) > 1:
        extensions[THREAD_COUNTS_KEY] = counts
    return progress._replace(state=progress.state._replace(extensions=extensions or ()))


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
        can_fine_tune = self.sim.evaluate.fine_tune_steps or self.sim.strategy.companion is not None
        if can_fine_tune and self._may_be_evaluated(state):
            # An evaluation's steps come after the flags were sent, and can stop the tracing too.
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

    None gathers them on all ranks; other ranks keep their partial states. Large received states go
    to `offload_file`, and `stay_mapped` marks them as offloaded, so that they stay memory-mapped.
    """

    def collect(table: ClientTable) -> ClientTable:
        if not isinstance(table, PartialTable):
            return table
        return collect_states(table, target_rank, offload_file, stay_mapped)

    return map_client_tables(progress, collect)
