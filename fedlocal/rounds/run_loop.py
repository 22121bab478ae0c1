"""The loop over a run's synchronous or asynchronous rounds, which tracks the best round.

What follows a round, such as a checkpoint, is `after_round` (`jobs/run.py`).
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from math import ceil, isfinite
from time import perf_counter
from typing import NamedTuple

from fedlocal.rounds.asynchronous import exchanges_round
from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.goal import KeepBest
from fedlocal.rounds.ledger import RoundRecord, append_record
from fedlocal.rounds.memory_needs import single_update_readers, stores_rows_once, trains_in_groups
from fedlocal.rounds.messages.traffic import with_count_of
from fedlocal.rounds.metrics import Row, columns_of, is_evaluated, model_metrics
from fedlocal.rounds.region_rows import with_shared_rows
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation, initial_state
from fedlocal.rounds.synchronous import barrier_round
from fedlocal.slots import Timing
from fedlocal.utils.memory import LARGEST_BLOCK, is_out_of_memory, return_freed
from fedlocal.vectors.running_sums import is_large
from fedlocal.vectors.shared_rows import unshared
from fedlocal.vectors.trees import leaves

log = logging.getLogger(__name__)

# Memory between blocks that are in use grows slowly: by a tenth in some thousand rounds.
ROUNDS_PER_TRIM = 500
ROUNDS = {
    Timing.BARRIER: barrier_round,
    Timing.OVERLAPPED: barrier_round,
    Timing.ASYNCHRONOUS: exchanges_round,
}


class Best(NamedTuple):
    """Value of the column, and the state of the run after that round."""

    value: float
    state: RunState


class Progress(NamedTuple):
    """Progress of a run; its lists grow with every round.

    state: Current state. history: A row of metrics per round. records: A ledger record per round.
    best: The best round so far, where the run keeps it. executor: `Runner.about` after the last
        round; a process that resumes a run at its end trains no cohort.
    """

    state: RunState
    history: list[Row]
    records: list[RoundRecord]
    best: Best | None = None
    executor: str = ""


def initial_progress(sim: Simulation) -> Progress:
    """Return the progress before the first round."""
    return Progress(initial_state(sim), [], [])


def add_new_columns(sim: Simulation, progress: Progress) -> Progress:
    """Return the progress of a checkpoint, with empty cells for new columns."""
    columns = columns_of(sim)
    return progress._replace(
        history=[row | dict.fromkeys(columns.keys() - row.keys()) for row in progress.history]
    )


def is_finished(sim: Simulation, progress: Progress) -> bool:
    """Return whether a run has reached its end: the last round, its goal, or a divergence."""
    return progress.state.divergence != "" or has_all_rounds(sim, progress.history)


def has_all_rounds(sim: Simulation, history: list[Row]) -> bool:
    """Return whether a run with these rows has no further round."""
    return len(history) >= sim.rounds or sim.goal.met(history)


def run(
    sim: Simulation,
    progress: Progress,
    after_round: Callable[[Progress], None] = lambda progress: None,
    release: bool = False,
) -> Progress:
    """Run to the last round.

    Args:
        sim: The run.
        progress: Progress so far; its lists are extended.
        after_round: Called with the progress after each round.
        release: Whether nobody reads the clients' states of a progress once the next round has
            begun, also if that round fails. A large cohort then frees them one by one, and the
            server's state may hold `SharedRows`.
    """
    sim = with_count_of(_as_began(sim, progress), progress.state)
    if release and stores_rows_once(sim):
        progress = progress._replace(state=with_shared_rows(sim.strategy, progress.state))
    else:
        progress = with_whole_stacks(progress)
    while not is_finished(sim, progress):
        with memory_errors_explained(sim), _expendable(progress) if release else nullcontext():
            state, row, record = advance(sim, progress.state)
        progress.history.append(row)
        if sim.goal.met(progress.history) and not is_evaluated(sim, state):
            # A goal on `local_loss` can end the run between two evaluations.
            row |= {k: v for k, v in model_metrics(sim, state).items() if row.get(k) is None}
        append_record(progress.records, record)
        best = best_of(sim.keep_best, progress.best, state, row)
        progress = progress._replace(state=state, best=best, executor=sim.cohort.about)
        after_round(progress)
        if state.round_index % ROUNDS_PER_TRIM == 0:
            return_freed()
    if sim.start.nbytes > LARGEST_BLOCK:
        return_freed()
    return progress


def with_whole_stacks(progress: Progress) -> Progress:
    """Return the progress without `SharedRows`, which a checkpoint may hold."""
    state, best = unshared((progress.state, progress.best or ()))
    return progress._replace(state=state, best=best or None)


def _expendable(progress: Progress) -> AbstractContextManager[None]:
    """Let a round release the clients' states before it, unless they are the best round's."""
    table, best = progress.state.clients, progress.best
    is_best = best is not None and best.state.clients is table
    return table.expendable() if isinstance(table, ClientTable) and not is_best else nullcontext()


def _as_began(sim: Simulation, progress: Progress) -> Simulation:
    """Return the run with the clock that it began with, which may be that of an earlier version."""
    if progress.state.present_clock:
        return sim
    before, waits = sim, sim.strategy.timing is Timing.BARRIER
    if sim.clock.seconds_per_example is None and sim.timer is not sim.clock:
        sim = replace(sim, clock=replace(sim.clock, seconds_per_example=0.0))
    if waits and progress.records and progress.records[-1].overlapped:
        sim = replace(sim, strategy=replace(sim.strategy, timing=Timing.OVERLAPPED))
    if sim is not before:
        log.warning(
            "the resumed run keeps the timing rules of the earlier version that started it: steps"
            " on larger mini-batches take no longer, and timing=overlapped hides the messages of"
            " any method"
        )
    return sim


def advance(sim: Simulation, state: RunState) -> tuple[RunState, Row, RoundRecord]:
    """Run one round; return the next state, its row of metrics, and its ledger record."""
    began = perf_counter()
    # Making the runner calls `init` of the components, which may set their attributes.
    _ = sim.cohort
    with sim.watch.observe():
        after, row, record = ROUNDS[sim.strategy.timing](sim, state)
    row["wall_seconds"] = state.wall_seconds + perf_counter() - began
    return after._replace(wall_seconds=row["wall_seconds"]), row, record


def best_of(keep: KeepBest | None, best: Best | None, state: RunState, row: Row) -> Best | None:
    """Return the better one of the best round so far and the one that has just finished.

    On a tie the earlier round is kept. A round without a finite value is never the best.
    """
    value = None if keep is None else row[keep.column]
    if keep is None or value is None or not isfinite(value):
        return best
    if best is not None and (value <= best.value if keep.mode == "max" else value >= best.value):
        return best
    return Best(value, state)


@contextmanager
def memory_errors_explained(sim: Simulation) -> Iterator[None]:
    """Add the sizes of a run to an error about memory, with the settings that change them."""
    try:
        yield
    except Exception as error:
        if is_out_of_memory(error):
            error.add_note(memory_use(sim))
        raise


def memory_use(sim: Simulation) -> str:
    """Return what takes memory in a round, as one sentence."""
    from rich.filesize import decimal

    clients = len(sim.clients)
    members, batch = ceil(sim.participation * clients), sim.clients.widths(sim.batch_size).max()
    state = sum(tensor.nbytes for tensor in leaves(sim.fresh_client()))
    states = f", and a state of {decimal(state)} for each of {clients:,} (spill=FOLDER: on disk)"
    model = f"a model of {decimal(sim.start.nbytes)}"
    models = f"{model} for each of {members:,} clients (runtime=loop: trained one at a time)"
    if is_large(members, len(sim.start)) and trains_in_groups(sim):
        readers = ", ".join(single_update_readers(sim))
        each = f", and more for each of {members:,} clients ({readers})" if readers else ""
        models = f"some 20 copies of {model}{each}"
    return (
        f"a round takes {models}, batches of {batch:,} examples (batch_size),"
        f" evaluations of {sim.evaluate.batch_size:,} (evaluate.batch_size)"
        f"{states if state else ''}"
    )
