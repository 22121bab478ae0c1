"""Run one round with the strategy's timing, measure it, and explain its memory errors."""

import sys
from contextlib import nullcontext
from dataclasses import replace
from math import ceil
from pathlib import Path
from time import perf_counter

from fedlocal.rounds.asynchronous import run_asynchronous_round
from fedlocal.rounds.client.monitors import get_eager_fallback_reason
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.cohorts.memory_needs import can_stream_groups, list_individual_update_readers
from fedlocal.rounds.cohorts.population import InProcessPopulation
from fedlocal.rounds.evaluations.forward_graph import GraphRunner
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.real_order import run_round_in_arrival_order
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation, uses_real_arrival_order
from fedlocal.rounds.synchronous import run_synchronous_round
from fedlocal.slots import Strategy, Timing
from fedlocal.utils.imports import INSTALL_ROOT
from fedlocal.utils.machine.memory import is_out_of_memory
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.running_sums import is_too_large_to_stack
from fedlocal.vectors.trees import leaves

log = get_logger(__name__)


def run_next_round(
    sim: Simulation, progress: Progress, may_free_client_states: bool
) -> tuple[RunState, Row, RoundRecord]:
    """Run the round that follows `progress`, without appending it to the history.

    If `may_free_client_states` is true, a large cohort may free the client states in `progress` as
    it replaces them, so the caller must not read them afterward. After running out of memory, the
    round is repeated on fewer lanes if possible; otherwise the error gets a note on its sizes.

    Returns:
        The run's next state, the round's row of metrics, and its record of steps and bytes.
    """
    table = progress.state.clients
    is_best = progress.best is not None and progress.best.state.clients is table
    may_free = may_free_client_states and isinstance(table, ClientTable) and not is_best
    while True:
        try:
            with table.expendable() if may_free else nullcontext():
                return run_single_round(sim, progress.state)
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            # Other processes would not repeat their part of the round.
            had_lanes = (
                type(sim.population) is InProcessPopulation
                and not sim.start.is_cpu
                and isinstance(sim.runner, GraphRunner)
                and sim.runner.use_fewer_lanes()
            )
            if not had_lanes or table.is_released:
                advice = "; runtime.lanes=1 needs less" * had_lanes
                error.add_note(_describe_memory_use(sim) + advice)
                raise


def run_single_round(sim: Simulation, state: RunState) -> tuple[RunState, Row, RoundRecord]:
    """Run one round from `state` and measure its wall-clock time; see `run_next_round`."""
    began = perf_counter()
    # Making the runner calls `init` of the components, which may set their attributes.
    _ = sim.runner
    number = state.round_index + 1
    sim.tracing.begin_round(number, number == sim.rounds, get_eager_fallback_reason(state))
    if uses_real_arrival_order(sim):
        run_round = run_round_in_arrival_order
    elif sim.strategy.timing is Timing.ASYNCHRONOUS:
        run_round = run_asynchronous_round
    else:
        run_round = run_synchronous_round
    with sim.watch.observe():
        after, row, record = run_round(sim, state)
    row["wall_seconds"] = state.wall_seconds + perf_counter() - began
    return sim.tracing.store_reason(after)._replace(wall_seconds=row["wall_seconds"]), row, record


def _describe_memory_use(sim: Simulation) -> str:
    """Describe the memory use of a round in one sentence."""
    from rich.filesize import decimal

    clients = len(sim.clients)
    members = ceil(sim.participation * clients)
    batch = sim.clients.widths(sim.batch_size).max()
    state_bytes = sum(tensor.nbytes for tensor in leaves(sim.init_client_state()))
    states = (
        f", and a state of {decimal(state_bytes)} for each of {clients:,} (spill=FOLDER: on disk)"
    )
    model = f"a model of {decimal(sim.start.nbytes)}"
    models = f"{model} for each of {members:,} clients (runtime=loop: trained one at a time)"
    if is_too_large_to_stack(members, len(sim.start)) and can_stream_groups(sim):
        readers = ", ".join(list_individual_update_readers(sim))
        each = f", and more for each of {members:,} clients ({readers})" if readers else ""
        models = f"some 20 copies of {model}{each}"
    return (
        f"a round takes {models}, batches of {batch:,} examples (batch_size),"
        f" evaluations of {sim.evaluate.batch_size:,} (evaluate.batch_size)"
        f"{states if state_bytes else ''}"
    )


def disable_unsupported_overlap(strategy: Strategy) -> Strategy:
    """Return the strategy with overlapped timing turned off if its aggregation rule must wait.

    Overlapped timing hides communication behind the local steps. This is impossible if each round
    needs the previous round's aggregate, so such a strategy gets synchronous (barrier) timing, with
    a warning. Unless its `switches` say otherwise, a built-in rule waits and a custom one does not.
    """
    if strategy.timing is not Timing.OVERLAPPED:
        return strategy
    if (waits := strategy.mixing.switches.waits) is None:
        file = Path(getattr(sys.modules[type(strategy.mixing).__module__], "__file__", None) or "")
        waits = any(INSTALL_ROOT / name in file.parents for name in ("fedlocal", "strategies"))
    if not waits:
        return strategy
    log.warning(
        "timing=overlapped is timed as a barrier: mixing=%s applies the updates of a round at its"
        " end, so the next round waits for them; cocod_sgd and overlap_local_sgd do not wait",
        type(strategy.mixing).__name__,
    )
    return replace(strategy, timing=Timing.BARRIER)
