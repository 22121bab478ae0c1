"""Callbacks that warn of divergence or missed goals, and estimate a run's duration."""

import sys
from collections.abc import Iterable
from math import isfinite
from typing import NamedTuple

from fedlocal.rounds.clock.arrivals import StoredClock
from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.goal import CostBudget
from fedlocal.rounds.metrics import EPSILON, Row, has_diverged_or_hit_limit
from fedlocal.rounds.progress import has_wrong_best_round
from fedlocal.runs.callbacks.base import Callback, OnRound, Snapshot
from fedlocal.runs.loop import Trainer
from fedlocal.runs.trainers import SlotTrainer
from fedlocal.runtime.changed_values import StaleTraceDetector
from fedlocal.slots.link_checks import advise_on_divergence, report_stability
from fedlocal.utils.run_warnings import print_warning

# Minimum estimated duration, in seconds, for which the estimate is printed.
MIN_REPORTED_SECONDS = 20.0
# Seconds of measured rounds that an estimate needs.
MIN_MEASURED_SECONDS = 1.0
# Longest wait for a first evaluation, in seconds; at most a tenth of all rounds.
MAX_EVALUATION_WAIT_SECONDS = 60.0
# Each unit of time with its length in seconds.
TIME_UNITS = (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1))


def create_progress_checks(max_loss_factor: float) -> list[Callback]:
    """Return all callbacks that warn about a run's progress.

    `max_loss_factor` is the factor by which a loss may grow without a warning (`Guard.loss`).
    """
    return [
        StabilityCheck(),
        BestRoundCheck(),
        LossDivergenceCheck(max_loss_factor),
        PersonalDivergenceCheck(max_loss_factor),
        NoReplyCheck(),
        UnreachedMaxStepsCheck(),
        ShortReplayCheck(),
    ]


class StabilityCheck(Callback):
    """Callback that reports a strategy's drift rate and unstable links before the first round."""

    def on_start(self, run: Snapshot) -> None:
        if isinstance(trainer := run.trainer, SlotTrainer):
            report_stability(trainer.sim.strategy, len(trainer.sim.start))


class LossDivergenceCheck(Callback):
    """Callback that warns once if the clients' training loss grows too large or is not finite.

    Attributes:
        limit: Largest multiple of the first round's loss that gives no warning (`Guard.loss`).
    """

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self._first_loss: float | None = None
        self._warned = False

    def on_start(self, run: Snapshot) -> None:
        rows = run.history[:1]
        self._first_loss = rows[0]["local_loss"] if rows else None

    def on_round(self, run: Snapshot) -> None:
        loss = run.row["local_loss"]
        if loss is None or self._warned or run.divergence:
            return
        first_loss = loss if self._first_loss is None else self._first_loss
        self._first_loss = first_loss
        if isfinite(loss) and loss <= self.limit * abs(first_loss):
            return
        self._warned = True
        advice = "a smaller lr usually helps"
        if EPSILON in run.row:
            advice = (
                "privacy adds noise in every round; more clients in a round, a larger epsilon or a"
                " smaller clip usually help, or a smaller lr"
            )
        if isinstance(trainer := run.trainer, SlotTrainer):
            advice = advise_on_divergence(trainer.sim.strategy, len(trainer.sim.start), advice)
        print_warning(
            f"round {run.round}: the clients' loss is {loss:.3g}, after"
            f" {first_loss:.3g} in the first round; {advice}"
        )


class PersonalDivergenceCheck(Callback):
    """Warns once when the clients' personalized models diverge.

    Attributes:
        limit: Largest allowed multiple of the global model's loss on the same examples.
    """

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self._warned = False

    def on_round(self, run: Snapshot) -> None:
        personal_loss = run.row.get("client_loss_mean")
        global_loss = run.row.get("global_client_loss_mean")
        if personal_loss is None or global_loss is None or self._warned or run.divergence:
            return
        if isfinite(personal_loss) and personal_loss <= self.limit * max(abs(global_loss), 1.0):
            return
        self._warned = True
        print_warning(
            f"round {run.round}: the loss of the personalized models is {personal_loss:.3g}, and"
            f" that of the global model {global_loss:.3g}; a smaller learning rate for the"
            " personalized models (own_lr) or a weaker pull usually helps"
        )


class NoReplyCheck(Callback):
    """Callback that warns if no client update was aggregated in any of the first `every` rounds.

    Attributes:
        every: Number of those rounds. A single round without a reply is normal if few clients take
            part.
    """

    every = 20

    def on_round(self, run: Snapshot) -> None:
        if not 0 < run.round <= self.every or run.divergence:
            return
        if any(row["answered"] for row in run.history):
            return
        noise = " except for the privacy noise" if EPSILON in run.row else ""
        print_warning(
            f"no client's update has been aggregated in {run.round} rounds, and the"
            f" model is still the initial one{noise}; check deadline.seconds, faults,"
            " participation and the guard, or whether the nodes run"
        )


class UnreachedMaxStepsCheck(Callback):
    """Warns if a run reaches its round limit before it has taken `max_steps` local steps."""

    def on_round(self, run: Snapshot) -> None:
        max_steps = run.trainer.settings.max_steps
        is_at_limit = run.round == run.rounds and not is_arrival_recording_too_short(run.trainer)
        if max_steps and is_at_limit and run.row["local_steps"] < max_steps:
            print_warning(
                f"the run ends at its limit of rounds={run.rounds}, after"
                f" {run.row['local_steps']} of {max_steps} local steps; give more rounds"
            )


class BestRoundCheck(Callback):
    """Callback that warns if a run resumes with a kept round that is not its best one."""

    def on_start(self, run: Snapshot) -> None:
        criterion = run.trainer.settings.keep_best
        if criterion and has_wrong_best_round(criterion, run.compact_progress):
            print_warning(
                f"the run did not keep the round with the best {criterion.column} up to round"
                f" {run.round}; only later rounds can replace the kept one, so run it again in a"
                " new folder"
            )


class ShortReplayCheck(Callback):
    """Callback that warns if an asynchronous replay runs out of recorded updates too early.

    Such a run applies client updates in the order that an earlier run recorded. The warning appears
    if the recording ends before the run reaches its goal or the requested local steps.
    """

    def on_round(self, run: Snapshot) -> None:
        if run.round != run.rounds or not is_arrival_recording_too_short(run.trainer):
            return
        settings = run.trainer.settings
        max_steps = settings.max_steps
        state = run.compact_progress.state
        if settings.goal.met(run.history) or has_diverged_or_hit_limit(
            state, max_steps, settings.goal
        ):
            return
        if max_steps or settings.goal.ends_run:
            target = (
                f"{max_steps} local steps" if max_steps else f"its goal for {settings.goal.column}"
            )
            print_warning(
                f"the stored order ends with round {run.round}, before the run has reached"
                f" {target}; follow the order of a longer run"
            )


def is_arrival_recording_too_short(trainer: Trainer) -> bool:
    """Return whether an asynchronous run replays a recording with fewer rounds than requested.

    The recording holds the order in which client updates arrived in an earlier run.
    """
    clock = trainer.sim.clock if isinstance(trainer, SlotTrainer) else None
    return isinstance(clock, StoredClock) and clock.is_too_short


def warn_if_under_or_over_budget(budget: CostBudget, history: list[Row]) -> None:
    """Warn if a finished run ended before it spent its cost budget, or continued beyond it.

    The budget limits a cumulative cost, such as bytes or simulated time, which is read from the
    per-round metrics `history`.
    """
    costs = [row[budget.column] for row in history[-2:]]
    if costs and not budget.is_spent(costs[-1]):
        print_warning(
            f"the run ends with round {len(history)}, after only {costs[-1]:g} of its"
            f" budget of {budget}; give more rounds or steps"
        )
    elif any(map(budget.is_spent, costs[:-1])):
        print_warning(
            f"the stored run has already spent {costs[-1]:g}, more than its budget of {budget};"
            " use another folder for a shorter run"
        )


class _RunTimings(NamedTuple):
    """A run's completed rounds, its wall-clock seconds, and how many of these went to evaluation.

    They are copied from a `RunState`, because keeping the state would keep its models in memory.
    """

    round_index: int
    wall_seconds: float
    evaluation_seconds: float


class DurationEstimator(Callback):
    """Prints the estimated duration of a long run once on the terminal.

    Rounds with and without an evaluation are timed separately. The first round of a process is left
    out, since it prepares the others.
    """

    def __init__(self, schedule: Evaluate) -> None:
        self.schedule = schedule
        self._start_times: _RunTimings | None = None
        self._first_round_times: _RunTimings | None = None
        self._has_estimate = False

    def on_start(self, run: Snapshot) -> None:
        self._start_times = _get_run_timings(run)

    def on_round(self, run: Snapshot) -> None:
        if self._has_estimate or run.is_finished:
            return
        times = _get_run_timings(run)
        if self._start_times is None or self._first_round_times is None:
            self._first_round_times = times
            return
        first = self._first_round_times
        seconds = times.wall_seconds - times.evaluation_seconds
        seconds -= first.wall_seconds - first.evaluation_seconds
        evaluations = self._count_evaluations(run, self._start_times.round_index, run.round)
        # An evaluation may take longer than a round; one that comes late is not waited for.
        is_late = seconds >= MAX_EVALUATION_WAIT_SECONDS or run.round >= run.rounds / 10
        if seconds < MIN_MEASURED_SECONDS or not (evaluations or is_late):
            return
        self._has_estimate = True
        total = times.wall_seconds
        seconds_per_round = seconds / (run.round - first.round_index)
        total += seconds_per_round * (run.rounds - run.round)
        if evaluations:
            seconds_per_evaluation = (
                times.evaluation_seconds - self._start_times.evaluation_seconds
            ) / evaluations
            total += seconds_per_evaluation * self._count_evaluations(run, run.round, run.rounds)
        if total >= MIN_REPORTED_SECONDS:
            text = f"fedlocal: all {run.rounds} rounds take about {format_rounded_duration(total)}"
            print(text, file=sys.stderr, flush=True)

    def _count_evaluations(self, run: Snapshot, after: int, until: int) -> int:
        """Count the evaluations after round `after`, up to and including round `until`."""
        every = self.schedule.interval
        has_extra_final = until == run.rounds and until % every != 0
        return until // every - after // every + has_extra_final


def _get_run_timings(run: Snapshot) -> _RunTimings:
    """Return a snapshot's completed rounds, total wall-clock seconds and evaluation seconds."""
    state = run.compact_progress.state
    return _RunTimings(state.round_index, state.wall_seconds, state.evaluation_seconds)


def format_rounded_duration(seconds: float) -> str:
    """Format a duration roughly, in the largest unit that fits: days, hours, minutes or seconds.

    Fewer than 5 minutes, hours or days are rounded to halves, and all else to whole numbers.

    >>> tuple(map(format_rounded_duration, (44, 89, 700, 9000)))
    ('44 seconds', '1.5 minutes', '12 minutes', '2.5 hours')
    """
    unit, size = next((unit, size) for unit, size in TIME_UNITS if seconds >= size or size == 1)
    count = seconds / size
    rounded = round(count) if size == 1 or count >= 5 else round(2 * count) / 2
    return f"{rounded:g} {unit}{'s' * (rounded != 1)}"


class StaleTraceCheck(Callback):
    """Detects that another callback changed a Python value that the model or the loss reads.

    A traced training step would keep using the old value. So the run then executes its local steps
    eagerly and without padded batches, and the new value takes effect.
    """

    def __init__(self, changes: StaleTraceDetector) -> None:
        self._changes = changes

    def on_round(self, run: Snapshot) -> None:
        # A resumed run may have another runner than the run that was built.
        trainer = run.trainer
        assert isinstance(trainer, SlotTrainer)
        self._changes.check(trainer.runner)


def list_snapshot_keeping_callbacks(callbacks: Iterable[object]) -> list[str]:
    """Return the class names of the user's callbacks that may keep a `Snapshot` of a round.

    These are all callbacks except `OnRound` and `StaleTraceCheck`. If there are any, the run must
    not free the client states of earlier rounds, which a kept snapshot can still read.
    """
    return [
        type(callback).__name__
        for callback in callbacks
        if type(callback) not in (OnRound, StaleTraceCheck)
    ]
