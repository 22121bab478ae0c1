"""Start or resume a run on several ranks, of which only rank 0 has the run's folder."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import torch

from fedlocal.objective.network.frozen import sum_bits
from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.progress import Progress, map_tables
from fedlocal.rounds.ranks.exchange import Exchange, choose_exchange
from fedlocal.rounds.ranks.group import SENT_BYTES, from_first, gather_values
from fedlocal.rounds.ranks.notice import describe_simulated_savings
from fedlocal.rounds.ranks.tables import distribute_states, list_stored_clients
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.callbacks.progress_checks import list_snapshot_keepers
from fedlocal.runs.checkpoints.checkpoint import copy_progress
from fedlocal.runs.checkpoints.private_resume import build_resumed_simulation
from fedlocal.runs.rank_trainer import RankTrainer
from fedlocal.runs.record.data import digest_run_data
from fedlocal.runs.slot_trainer import SlotTrainer
from fedlocal.runs.trainer import ActiveRun
from fedlocal.runtime.distributed import (
    DistributedRunner,
    can_shard_clients,
    has_ranks,
    list_sharding_obstacles,
)
from fedlocal.runtime.rendezvous import find_ranks
from fedlocal.utils.rank_error import RankError
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.trees import leaves

log = get_logger(__name__)

# Key in `RunState.extensions` for the ranks' numbers of threads, where they differ.
THREADS = "threads of ranks"


class _Start(NamedTuple):
    """The message with which rank 0 starts the other ranks.

    progress: Its progress on the CPU, without client states; None lets each rank create the first
    state. threads: Its number of threads. is_finished: Whether no round is left to run.
    refusal: Why the run cannot start; "" if it can.
    """

    progress: Progress | None = None
    threads: int = 1
    is_finished: bool = False
    refusal: str = ""


@contextmanager
def broadcast_start_error(sim: object) -> Iterator[None]:
    """On rank 0, pass an error that precedes `lead_run` on to the ranks that wait for it."""
    try:
        yield
    except Exception as error:
        if has_ranks(sim):
            with suppress(RankError):
                from_first(_Start(refusal=str(error) or type(error).__name__))
        raise


def lead_run(
    run: ActiveRun | None, callbacks: Sequence[Any], returns_results: bool, sends_state: bool = True
) -> None:
    """On rank 0, send the starting point to the other ranks, and make `run` this rank's part.

    Args:
        run: The run at its start or at its checkpoint; None if it is finished.
        callbacks: The user's callbacks on this rank.
        returns_results: See `RankTrainer`.
        sends_state: False lets each rank create the state before the first round itself.
    """
    if run is None:
        from_first(_Start(is_finished=True))
        return
    # The count of an earlier run in this process.
    SENT_BYTES.pop()
    sent = None
    if sends_state:
        sent = map_tables(run.progress, lambda table: ClientTable.of(table.fresh, len(table)))
        if run.trainer.settings.device.type != "cpu":
            sent = copy_progress(sent, torch.device("cpu"))
    from_first(_Start(sent, torch.get_num_threads()))
    _join_ranks(run, callbacks, returns_results)


def follow_run(
    sim: Simulation, callbacks: Sequence[Any], returns_results: bool
) -> ActiveRun | None:
    """On any other rank, return its part of the run that rank 0 sends; None if that is finished.

    Raises:
        ValueError: Rank 0 cannot start the run.
    """
    start = from_first(_Start())
    if start.refusal:
        raise ValueError(f"rank 0 cannot start the run: {start.refusal}")
    if start.is_finished:
        return None
    if (progress := start.progress) is None:
        run = SlotTrainer(sim).begin()
    else:
        if not sim.start.is_cpu:
            progress = copy_progress(progress, sim.start.device)
        run = ActiveRun(SlotTrainer(build_resumed_simulation(sim, progress)), progress)
    if run.progress.history:
        torch.set_num_threads(start.threads)
    _join_ranks(run, callbacks, returns_results)
    return run


def _join_ranks(run: ActiveRun, callbacks: Sequence[Any], returns_results: bool) -> None:
    """Give a run the trainer of this rank, and this rank's client states."""
    assert isinstance(run.trainer, SlotTrainer)
    sim = run.trainer.sim
    ranks = find_ranks(sim.start.device)
    _compare_inputs(sim, ranks.rank)
    keepers = {name for names in gather_values(list_snapshot_keepers(callbacks)) for name in names}
    keeps_snapshots = bool(keepers)
    if ranks.rank == 0:
        _warn_of_simulated_savings(sim, sorted(keepers), not run.progress.state.clients.is_empty)
    run.trainer = trainer = RankTrainer(sim, ranks, keeps_snapshots, returns_results)
    divides = can_shard_clients(sim) and not keeps_snapshots

    def distribute(table: ClientTable) -> ClientTable:
        stored = from_first(list_stored_clients(table))
        return distribute_states(table, stored, ranks, divides, trainer.spill)

    progress = _restore_thread_counts(run.progress, ranks.rank, ranks.size)
    run.progress = map_tables(progress, distribute)


def _warn_of_simulated_savings(sim: Simulation, callbacks: list[str], has_states: bool) -> None:
    """Warn if the ranks send more, or wait longer, than the ledger and the clock assume."""
    if not isinstance(sim.cohort, DistributedRunner):
        log.warning("every rank trains all clients, because they share a component's attributes")
        return
    obstacles = list_sharding_obstacles(sim)
    exchange = Exchange("states", overlaps=False) if obstacles else choose_exchange(sim)
    readers = obstacles + [f"the callback {name}" for name in callbacks]
    if line := describe_simulated_savings(sim, exchange, readers if has_states else []):
        log.warning("%s", line)


def _compare_inputs(sim: Simulation, rank: int) -> None:
    """Warn on rank 0 if the ranks differ in inputs that `Ranks.check_agreement` cannot notice.

    The run continues, because two machines may only have rounded their preprocessing differently.
    """
    tensors = *sim.objective.constants.values(), *leaves(sim.own)
    dense = (one for one in tensors if one.layout == torch.strided and not one.is_quantized)
    own = {
        "examples, or another partition,": digest_run_data(sim),
        "frozen parameters, personal parameters or buffers": [*map(sum_bits, dense)],
    }
    every = gather_values(own)
    for name in own if rank == 0 else ():
        if others := [index for index, theirs in enumerate(every) if theirs[name] != own[name]]:
            log.warning(
                "rank %d has other %s than rank 0, so the results mix different runs; give all"
                " processes the same files, and the same seed before they build data and model",
                others[0],
                name,
            )


def _restore_thread_counts(progress: Progress, rank: int, size: int) -> Progress:
    """Restore and record the ranks' numbers of threads where they differ from that of rank 0."""
    others = dict(progress.state.extensions)
    stored = others.pop(THREADS, ())
    if len(stored) == size:
        torch.set_num_threads(stored[rank])
    counts = tuple(gather_values(torch.get_num_threads()))
    extensions = others | ({THREADS: counts} if len({*counts}) > 1 else {})
    return progress._replace(state=progress.state._replace(extensions=extensions or ()))
