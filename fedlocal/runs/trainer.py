"""The interface between a run's life cycle and the code that computes its rounds."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedlocal.rounds.evaluations.extra_metrics import NO_METRICS, CustomMetrics
from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.extensions.guard import Guard
from fedlocal.rounds.goal import Goal, KeepBest
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.metrics import Row, has_diverged_or_hit_limit, is_evaluation_due
from fedlocal.rounds.progress import Progress
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.results.result import Result

# A named tuple of values that `checkpoint.to_plain` accepts. The life cycle reads only its fields
# `round_index`, `divergence`, `wall_seconds` and `evaluation_seconds`; see `RunState`. Snapshots
# and the best round refer to a state, so later rounds must not write to its tensors. A resume
# moves tensors in nested tuples to the run's device; those in lists and dicts stay memory-mapped.
State = Any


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

        Args:
            progress: Progress so far.
            release: Whether the round may free the clients' earlier states, also if it fails.
                The state of `progress.best` must stay intact.
        """

    @abstractmethod
    def build_result(self, progress: Progress) -> Result:
        """Return the result of a run that ends with this progress, with the models to save."""

    @abstractmethod
    def identify(self) -> Identity:
        """Return the digests of the settings and the data."""

    def build_model(self, progress: Progress) -> nn.Module:
        """Return the global model; override this if a whole result is expensive."""
        return self.build_result(progress).model

    def collect_weights(self, state: State) -> dict[str, Tensor]:
        """Return the entries of the global model's `state_dict` that training changes, if any."""
        return {}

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

    Attributes:
        trainer: The trainer.
        progress: Progress after the last completed round.
    """

    trainer: Trainer
    progress: Progress
