"""The progress of a run: its state, and the metrics and ledger records of its rounds."""

from collections.abc import Callable
from math import isfinite
from typing import NamedTuple, Protocol

from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.evaluations.state_scores import get_evaluation_column_directions
from fedlocal.rounds.extensions.regions import RegionLinks
from fedlocal.rounds.goal import Goal, KeepBest
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation, init_run_state
from fedlocal.vectors.rows import materialize_shared_rows
from fedlocal.vectors.trees import Tree, is_absent, is_present


class BestRound(NamedTuple):
    """The best round so far.

    Attributes:
        value: Its value of the metric.
        state: The state of the run after it.
        replaced: The best earlier round if this one has a `closing_model`, which a longer run
            lacks; otherwise ().
    """

    value: float
    state: RunState
    replaced: Tree = ()


class Progress(NamedTuple):
    """Everything that a run has computed so far: its current state and the history of its rounds.

    Attributes:
        state: Current state.
        history: A row of metrics per round.
        records: The local steps and bytes of each sampled client, per round.
        best: The best round so far, if the run keeps it.
        executor: Description of how the local steps were executed (`Runner.about`). It is stored
            because a process that resumes a finished run trains nothing, and so cannot tell.
    """

    state: RunState
    history: list[Row]
    records: list[RoundRecord]
    best: BestRound | None = None
    executor: str = ""


class RunLength(Protocol):
    """The settings that decide when a run ends."""

    @property
    def rounds(self) -> int: ...

    @property
    def goal(self) -> Goal: ...

    @property
    def max_steps(self) -> int | None: ...


def initial_progress(sim: Simulation) -> Progress:
    """Return the progress before the first round."""
    return Progress(init_run_state(sim), history=[], records=[])


def backfill_history_columns(sim: Simulation, progress: Progress) -> Progress:
    """Return a checkpoint's progress with None for each evaluation metric that its history lacks.

    The resumed run may report metrics that the saved rounds did not.
    """
    columns = get_evaluation_column_directions(sim)
    return progress._replace(
        history=[row | dict.fromkeys(columns.keys() - row.keys()) for row in progress.history]
    )


def choose_best_round(
    criterion: KeepBest | None, best: BestRound | None, state: RunState, row: Row
) -> BestRound | None:
    """Return the better one of the best round so far and the one that has just finished.

    On a tie the earlier round is kept. A round without a finite value is never the best.
    """
    if criterion is None:
        # A resume may have dropped the criterion, and its round must not remain the run's model.
        return None
    value = row[criterion.column]
    if value is None or not isfinite(value):
        return best
    if best is not None and (
        value <= best.value if criterion.mode == "max" else value >= best.value
    ):
        return best
    # The state of a `Method` has no such field.
    is_closed = is_present(getattr(state, "closing_model", ()))
    return BestRound(value, state, best if is_closed and best else ())


def reopen_closed_run(sim: Simulation, progress: Progress) -> Progress:
    """Return a stored progress as a longer run has it, without a closing aggregation."""
    links = sim.find(RegionLinks)
    if links is None or is_absent(progress.state.closing_model) or is_finished(sim, progress):
        return progress
    state, row, record = links.undo_closing(
        sim, progress.state, progress.history[-1], progress.records[-1]
    )
    best = progress.best
    if best is not None and best.state.round_index == state.round_index:
        best = best.replaced or None
    return progress._replace(
        state=state,
        history=[*progress.history[:-1], row],
        records=[*progress.records[:-1], record],
        best=choose_best_round(sim.keep_best, best, state, row),
    )


def has_wrong_best_round(criterion: KeepBest | None, progress: Progress) -> bool:
    """Return whether the kept round lacks the best value so far, as after a change of direction."""
    if criterion is None or progress.best is None:
        return False
    scores = (row.get(criterion.column) for row in progress.history)
    finite = [score for score in scores if score is not None and isfinite(score)]
    return bool(finite) and progress.best.value != (max if criterion.mode == "max" else min)(finite)


def is_finished(limits: RunLength, progress: Progress) -> bool:
    """Return whether a run has reached its end: the last round, its goal, or a divergence."""
    return progress.state.divergence != "" or has_reached_end(limits, progress.history)


def has_reached_end(limits: RunLength, history: list[Row]) -> bool:
    """Return whether a run needs no further round, judging by its per-round metrics `history`.

    This is so once it has reached the number of rounds, `max_steps` or the goal of `limits`.
    """
    if history and limits.max_steps and history[-1]["local_steps"] >= limits.max_steps:
        return True
    # With rounds=0, the only row is that of the initial model.
    completed_rounds = 0 if history and history[0].get("round") == 0 else len(history)
    return completed_rounds >= limits.rounds or limits.goal.met(history)


def expand_deduplicated_tensors(progress: Progress) -> Progress:
    """Return the progress with each deduplicated tensor (`SharedRows`) expanded to a full tensor.

    To save memory, large hierarchical runs store one model per region instead of one per client.
    """
    state, best = materialize_shared_rows((progress.state, progress.best or ()))
    return progress._replace(state=state, best=best or None)


def map_client_tables(
    progress: Progress, function: Callable[[ClientTable], ClientTable]
) -> Progress:
    """Return the progress with a function applied to the client states of its last and best round.

    If the last round is the best, the function is called only once. This is decided by round index,
    so that all processes of a distributed run make the same number of calls. Comparing the tables
    would not ensure that, since a process that trains no client keeps its table.
    """
    state = progress.state
    clients = function(state.clients)

    def map_round(kept: BestRound) -> BestRound:
        is_last = kept.state.round_index == state.round_index
        table = clients if is_last else function(kept.state.clients)
        replaced = kept.replaced and map_round(kept.replaced)
        return BestRound(kept.value, kept.state._replace(clients=table), replaced)

    best = progress.best and map_round(progress.best)
    return progress._replace(state=state._replace(clients=clients), best=best)
