"""The loop over a run's rounds, and its interface to the code that computes them."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from time import perf_counter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedlocal.rounds.evaluations.columns import split_score_column
from fedlocal.rounds.evaluations.extra_metrics import NO_METRICS, CustomMetrics
from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.extensions.guard import Guard
from fedlocal.rounds.goal import Goal, KeepBest, has_spent_budget
from fedlocal.rounds.ledger import RoundRecord, append_record
from fedlocal.rounds.metrics import Row, has_diverged_or_hit_limit, is_evaluation_due
from fedlocal.rounds.progress import Progress, choose_best_round, is_finished
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.results.result import Result
from fedlocal.utils.machine.memory import LARGEST_BLOCK_BYTES, release_freed_memory

# Rounds between two returns of freed memory to the OS. Heap fragmentation grows slowly: by a tenth
# in some thousand rounds.
ROUNDS_PER_TRIM = 500

# A named tuple of values that `checkpoint.to_plain` accepts. The life cycle reads only its fields
# `round_index`, `divergence`, `wall_seconds` and `evaluation_seconds`; see `RunState`. Snapshots
# and the best round refer to a state, so later rounds must not write to its tensors. A resume
# moves tensors in nested tuples to the run's device; those in lists and dicts stay memory-mapped.
State = Any


def run_rounds(
    run: ActiveRun, after_round: Callable[[Progress], None], free_old_states: bool
) -> None:
    """Advance a run to its last round.

    After each round, `run.progress` has the new state, metrics and best round, and `after_round` is
    called with it. With `free_old_states`, a round may free the clients' previous states.
    """
    settings = run.trainer.settings
    if settings.rounds == 0:
        # A run without training has a single row, as that of round 0.
        began = perf_counter()
        scores = run.trainer.evaluate(run.progress.state)
        counts = {"round": 0, "local_steps": 0, "period": 0, "lr": None, "answered": 0}
        costs = {"uplink_bytes": 0, "downlink_bytes": 0, "sim_seconds": 0.0}
        row = counts | {"local_loss": None} | scores | costs
        row["wall_seconds"] = perf_counter() - began
        _append_metrics(run.trainer, run.progress.history, row, run.progress.state)
        after_round(run.progress)
    while not is_finished(settings, run.progress):
        state, row, record, executor = run.trainer.step(run.progress, free_old_states)
        _append_metrics(run.trainer, run.progress.history, row, state)
        append_record(run.progress.records, record)
        best = choose_best_round(settings.keep_best, run.progress.best, state, row)
        run.progress = run.progress._replace(state=state, best=best, executor=executor)
        after_round(run.progress)
        if state.round_index % ROUNDS_PER_TRIM == 0:
            release_freed_memory()
    if settings.model_nbytes > LARGEST_BLOCK_BYTES:
        release_freed_memory()


def _append_metrics(trainer: Trainer, history: list[Row], row: Row, state: State) -> None:
    """Append a round's metrics `row` to the history, and give all rows the same columns.

    If early stopping ends the run in a round without a full evaluation, `state` is evaluated to
    fill in the missing metrics.
    """
    settings = trainer.settings
    if history:
        # A column stays in the rounds in which no score fills it.
        row |= {column: None for column in history[-1] if column not in row}
    history.append(row)
    lacks_scores = settings.defers_scores and not has_spent_budget(settings.goal, state)
    lacks_metrics = lacks_scores or not settings.is_evaluated(state)
    if settings.goal.met(history) and lacks_metrics:
        # A goal on `local_loss` can end the run between two evaluations.
        metrics = trainer.evaluate(state)
        row |= {column: value for column, value in metrics.items() if row.get(column) is None}
    watched = {settings.goal.column: "goal.metric"}
    if settings.keep_best is not None:
        watched[settings.keep_best.column] = "checkpoint.best"
    _drop_placeholder_columns(history, settings.metrics, watched)
    backfill_new_columns(history)


def backfill_new_columns(history: list[Row]) -> None:
    """Add the columns that first appear in the last row to the earlier rows, as empty cells."""
    if new_columns := [column for column in history[-1] if column not in history[0]]:
        for row in history[:-1]:
            row.update({column: row.get(column) for column in new_columns})


def _drop_placeholder_columns(
    history: list[Row], metrics: CustomMetrics, watched: Mapping[str, str]
) -> None:
    """Remove the empty columns of each metric that has turned out to return a dict.

    A strategy's rows have a metric's columns before the metric has been called.

    `watched` gives the setting, such as `goal.metric`, that reads each monitored column.

    Raises:
        ValueError: A setting reads such a column.
    """
    if not metrics.user_names:
        return
    scores = {column: split_score_column(column).score for column in history[-1]}
    sources = {score: metrics.find_source(score) for score in {*scores.values()}}
    keyed = {name for score, name in sources.items() if score != name} & {*metrics.user_names}
    for column, score in scores.items():
        if score not in keyed:
            continue
        rows = history if column in history[0] else history[-1:]
        if any(row.get(column) is not None for row in rows):
            continue
        if column in watched:
            entries = [key for key, one in scores.items() if one != sources[one] == score]
            raise ValueError(
                f"{watched[column]}={column} has no value, since the metric {score} returns a"
                f" dict; use one of {', '.join(entries)}"
            )
        for row in rows:
            row.pop(column, None)


@dataclass(frozen=True)
class RoundLoopSettings:
    """The settings that the round loop, the callbacks and a resume need from any trainer.

    Attributes:
        rounds: Maximum number of rounds.
        device: Device to which a checkpoint is loaded.
        evaluate: The rounds that have an evaluation.
        goal: The early stopping criterion; every round's metrics must include its column.
        keep_best: The metric that selects the best round; None if no best round is kept.
        guard: Divergence settings, including the growth of the loss at which the run warns.
        model_nbytes: Size of the model. If it is large, freed memory goes back to the OS at the
            end.
        max_steps: Local steps after which no further round begins, or None.
        defers_scores: Whether the evaluations before the last round lack the clients' scores.
        metrics: The metrics whose columns the rows have before the first evaluation.
    """

    rounds: int
    device: torch.device
    evaluate: Evaluate = field(default_factory=Evaluate)
    goal: Goal = field(default_factory=Goal)
    keep_best: KeepBest | None = None
    guard: Guard = field(default_factory=Guard)
    model_nbytes: int = 0
    max_steps: int | None = None
    defers_scores: bool = False
    metrics: CustomMetrics = NO_METRICS

    def is_evaluated(self, state: State) -> bool:
        """Return whether the round that ended in this state has an evaluation."""
        is_last = has_diverged_or_hit_limit(state, self.max_steps, self.goal)
        return is_last or is_evaluation_due(self.evaluate, state.round_index, self.rounds)


class TrainerRoundOutput(NamedTuple):
    """The outcome of one federated round, as `Trainer.step` returns it.

    Attributes:
        state: State after the round.
        row: Metrics of the round by name (`rounds/metrics.py`). Warnings about the progress read
            `local_loss` and `answered`, the number of clients that replied.
        record: The bytes sent and the local steps taken in the round.
        executor: Description of how the clients were trained.
    """

    state: State
    row: Row
    record: RoundRecord
    executor: str = ""


class Trainer(ABC):
    """Interface that creates a run's initial state, computes its rounds and builds its result.

    Run folders, callbacks and OS signals are left to the caller, `drive_run`.
    """

    settings: RoundLoopSettings

    @abstractmethod
    def create_state(self) -> State:
        """Return the state before the first round."""

    @abstractmethod
    def step(self, progress: Progress, release: bool) -> TrainerRoundOutput:
        """Compute the round after `progress.state`.

        With `release`, the round may free the clients' earlier states, also if it fails. The state
        of `progress.best` must stay intact.
        """

    @abstractmethod
    def build_result(self, progress: Progress) -> Result:
        """Return the result of a run that ends with this progress, with the models to save."""

    @abstractmethod
    def identify(self) -> Identity:
        """Return the digests of the settings and the data."""

    def build_model(self, progress: Progress) -> nn.Module:
        """Return the global model; override this if a whole result is expensive."""
        return self.build_result(progress._replace(best=None)).model

    def collect_weights(self, state: State) -> dict[str, Tensor]:
        """Return the entries of the global model's `state_dict` that training changes, if any."""
        return {}

    def save_remote_states(self, state: State) -> AbstractContextManager[None]:
        """Return the context in which to write a checkpoint; sites save their part on entry."""
        return nullcontext()

    def evaluate(self, state: State) -> Row:
        """Return the model's metrics, for a run that stops early between two evaluations."""
        return {}

    def conclude(self, progress: Progress) -> Progress:
        """Return the final progress, after gathering any remote state that `build_result` needs."""
        return progress

    def begin(self, stored: Progress | None = None) -> ActiveRun:
        """Return the run at its start, or at the progress of a checkpoint."""
        return ActiveRun(self, stored or Progress(self.create_state(), history=[], records=[]))


@dataclass
class ActiveRun:
    """A run in progress: its trainer, and its latest state and metrics.

    `progress` is replaced after each round. Callers hold this object instead of a `Progress`, so
    that the states of earlier rounds can be freed.
    """

    trainer: Trainer
    progress: Progress
