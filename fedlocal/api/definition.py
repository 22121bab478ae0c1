"""Definition of a run in four groups: problem, algorithm, environment and observation.

`fedlocal.simulate` describes each of their fields.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import torch
from torch import nn

from fedlocal.data.clients.batches import check_batch_size
from fedlocal.data.clients.clients import Clients
from fedlocal.data.clients.sequences import BatchOrder, check_batch_order
from fedlocal.data.lazy.sources import DataOrigin
from fedlocal.methods.method import Method as CustomMethod  # `Method` forwards to `Algorithm`
from fedlocal.methods.protocol import RunProtocol
from fedlocal.objective import Loss, StepOptions
from fedlocal.objective.network.forward import ForwardFunction
from fedlocal.objective.objective import ModelOptions
from fedlocal.objective.scoring.decision import Scoring
from fedlocal.rounds.attacks import Attack
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.extensions.availability import (
    Availability,
    AvailabilityFilter,
    DropOut,
    Failures,
    check_participation,
)
from fedlocal.rounds.extensions.base import Extension
from fedlocal.rounds.extensions.deadline import Deadline, DeadlineCutoff
from fedlocal.rounds.extensions.guard import Guard, create_guard_extension
from fedlocal.rounds.goal import Goal
from fedlocal.rounds.interfaces import Runtime
from fedlocal.rounds.metrics import CLIENT_ACCURACY
from fedlocal.rounds.privacy import ExamplePrivacy, Privacy
from fedlocal.rounds.privacy_accounting import PrivacyCost
from fedlocal.runs.checkpoints.checkpoint import Checkpointing
from fedlocal.slots import Companion, Mixing, Sampling, Strategy
from fedlocal.slots.mixing import Weights
from fedlocal.slots.period import Epochs
from fedlocal.slots.period.adaptive import find_period_of_type
from fedlocal.utils.checks import check_integer, check_seed, check_types


@dataclass(frozen=True, eq=False)
class Problem:
    """The learning problem of a run: the model, the loss and the data.

    Attributes:
        model: The initial model, or a function that returns the model for a client's id.
        clients: The training data of each client.
        loss: The loss function; None chooses one that suits the targets.
        test: The global test set, if any.
        options: Which parameters are frozen or personal, how buffers are treated, and the L2 term.
        validation: The global validation set, if any.
        client_test: The per-client test sets, if any.
        learnt: Privacy costs of earlier uses of the clients' examples, apart from preprocessing.
        set_aside: Whether `test` and `validation` hold the clients' examples, for privacy
            accounting; a set of unknown origin is absent.
        public: Unlabeled inputs that the server and all clients of a `Method` may use.
        stream: Whether a Dataset is read batch by batch instead of being loaded at once.
        workers: Number of processes that read streamed batches ahead.
        copies_frozen: Whether the caller may change the model later. The run then copies its frozen
            parameters, unless they are stored in a `frozen_dtype` or the copy does not fit.
        forward: The user's function (model, batch) that calls the model, if any.
        origin: Which datasets are streamed or randomly transformed, if the `fedlocal` command has
            opened them already.
    """

    model: nn.Module | Callable[[int], nn.Module]
    clients: Iterable[Any] | Clients
    loss: Loss | None = None
    test: Any = None
    options: ModelOptions = ModelOptions()
    validation: Any = None
    client_test: Any = None
    learnt: Sequence[PrivacyCost] = ()
    set_aside: Mapping[str, bool] = field(default_factory=dict)
    public: Any = None
    stream: bool | None = None
    workers: int = 0
    copies_frozen: bool = False
    forward: ForwardFunction | None = None
    origin: DataOrigin = field(default_factory=DataOrigin)

    def __post_init__(self) -> None:
        """Raise ValueError for an invalid number of workers, or an invalid `forward`."""
        if self.forward is not None and (
            isinstance(self.forward, type | nn.Module) or not callable(self.forward)
        ):
            raise ValueError(f"forward must be a function (model, batch), got {self.forward!r:.60}")
        check_integer("workers", self.workers, 0, "; 0 reads in the main process")


@dataclass(frozen=True, eq=False)
class Algorithm:
    """The federated algorithm, with its number of rounds, batch size and participation."""

    strategy: Strategy | CustomMethod
    rounds: int = 50
    batch_size: int | Sequence[int] | None = 32
    participation: float = 1.0
    seed: int = 0
    steps: StepOptions = StepOptions()
    mixing: Mixing | None = None
    sampling: Sampling | None = None
    privacy: Privacy | None = None
    companion: Companion | None = None
    max_steps: int | None = None
    # The settings of a `Method` that a `Strategy` has as its components.
    protocol: RunProtocol = field(default_factory=RunProtocol)
    batch_order: BatchOrder | Literal["auto"] = "auto"
    # The client weights of a `Strategy` that states none.
    default_weights: Weights = "examples"

    def __post_init__(self) -> None:
        """Raise ValueError for an invalid strategy or a number out of range."""
        if not isinstance(self.strategy, Strategy | CustomMethod):
            raise ValueError(_explain_invalid_strategy(self.strategy))
        if isinstance(self.companion, Strategy):
            raise ValueError(
                "companion is a whole method; pass only its personalized-model component, for"
                " example strategies.ditto().companion"
            )
        check_types(
            mixing=(self.mixing, Mixing),
            sampling=(self.sampling, Sampling),
            privacy=(self.privacy, Privacy),
            companion=(self.companion, Companion),
        )
        check_integer("rounds", self.rounds, 0)
        if self.rounds == 0 and self.privacy is not None:
            raise ValueError("a run without rounds trains nothing, and takes no privacy")
        if self.max_steps is not None:
            check_integer("max_steps", self.max_steps, 1)
        check_batch_size(self.batch_size)
        check_batch_order(self.batch_order)
        check_seed(self.seed)
        check_participation(self.participation)
        if isinstance(self.strategy, Strategy):
            self.full_strategy.check_participation(self.participation)

    @property
    def full_strategy(self) -> Strategy:
        """The strategy with the separately given `mixing`, `sampling` and `companion` applied."""
        assert isinstance(self.strategy, Strategy)
        strategy = self.strategy.beside(self.mixing, self.sampling, self.companion)
        if self.privacy is None or self.sampling is not None:
            return strategy
        return self.privacy.sampled(strategy)

    def choose_batch_order(self) -> BatchOrder:
        """Return the order of the batches. `auto` is `epoch`, unless the run needs `round`."""
        if self.batch_order != "auto":
            return self.batch_order
        if isinstance(self.strategy, CustomMethod):
            has_epochs = self.strategy.epochs is not None
        else:
            has_epochs = find_period_of_type(self.strategy.period, Epochs) is not None
        # The accounts assume Poisson batches, or cohorts that stay secret.
        is_sampled = isinstance(self.privacy, ExamplePrivacy) or self.participation < 1
        return "round" if has_epochs or (self.privacy is not None and is_sampled) else "epoch"

    def needs_client_evaluation(self, sizes: Iterable[int], is_remote: bool) -> bool:
        """Return the default of `evaluate.clients`: whether each client gets a test set.

        `sizes` are the clients' numbers of examples. A remote machine decides by itself whether it
        can hold out a test example.
        """
        if isinstance(self.strategy, CustomMethod):
            return False
        return self.full_strategy.suits_clients and (is_remote or any(size > 1 for size in sizes))

    def choose_goal_column(self, has_client_tests: bool) -> str:
        """Return the default metric column of a goal, given whether every client is evaluated."""
        if isinstance(self.strategy, CustomMethod):
            return Goal().column
        # In a private run, no decision may depend on the clients' examples.
        personal = has_client_tests and self.full_strategy.suits_clients and self.privacy is None
        return CLIENT_ACCURACY if personal else Goal().column


@dataclass(frozen=True, eq=False)
class Environment:
    """The hardware of the run, and the simulated system: its clock and the clients' behavior."""

    runtime: str | Runtime = "vmapped"
    device: str = "auto"
    dtype: torch.dtype | str | None = None
    clock: Clock | None = None
    faults: DropOut | None = None
    deadline: Deadline | None = None
    spill: str | None = None
    guard: Guard | None = None
    attack: Attack | None = None
    availability: Availability | None = None
    extensions: Sequence[Extension] = ()

    def __post_init__(self) -> None:
        """Raise ValueError for a field of the wrong type."""
        check_types(
            clock=(self.clock, Clock),
            faults=(self.faults, DropOut),
            deadline=(self.deadline, Deadline),
            guard=(self.guard, Guard),
            attack=(self.attack, Attack),
            availability=(self.availability, Availability),
        )
        if not isinstance(self.extensions, Sequence) or not all(
            isinstance(each, Extension) for each in self.extensions
        ):
            raise ValueError(
                f"extensions must be a list of fedlocal.Extension, got {self.extensions!r}"
            )

    @property
    def all_extensions(self) -> list[Extension]:
        """The extensions for faults, deadline, guard and availability, followed by custom ones."""
        return [
            Failures(self.faults or DropOut()),
            DeadlineCutoff(self.deadline or Deadline()),
            create_guard_extension(self.guard or Guard()),
            AvailabilityFilter(self.availability or Availability()),
            *self.extensions,
        ]


@dataclass(frozen=True, eq=False)
class Observation:
    """Settings for a run's evaluation, metrics, checkpoints and stopping goal."""

    evaluate: Evaluate | None = None
    diagnostics: bool | Sequence[str] = ()
    goal: Goal | None = None
    metrics: Mapping[str, Any] = field(default_factory=dict)
    checkpoint: Checkpointing | None = None
    scoring: Scoring | None = None

    def __post_init__(self) -> None:
        """Raise ValueError for a field of the wrong type."""
        check_types(
            evaluate=(self.evaluate, Evaluate),
            goal=(self.goal, Goal),
            checkpoint=(self.checkpoint, Checkpointing),
            scoring=(self.scoring, Scoring),
        )


def _explain_invalid_strategy(value: Any) -> str:
    """Return the error message for a `strategy` that is neither a `Strategy` nor a `Method`."""
    if isinstance(value, type) and issubclass(value, CustomMethod):
        return f"strategy is the class {value.__name__}; write {value.__name__}(lr=0.1)"
    if callable(value) and hasattr(value, "__name__"):
        return (
            f"strategy is the function {value.__name__}, which has not been called yet; write"
            f" {value.__name__}(...), for example with lr=0.1"
        )
    name = value if isinstance(value, str) and value.isidentifier() else "local_sgd"
    return (
        f"strategy must be what a function of `strategies` returns, got {value!r}; write"
        f" strategies.{name}(lr=0.1) after import strategies"
    )
