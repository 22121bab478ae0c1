"""The configuration of a `fedlocal.Method`'s run, its state, and the interface to its clients."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.clients.batches import find_smallest_batch_size
from fedlocal.data.clients.clients import Clients
from fedlocal.data.clients.sequences import BatchOrder
from fedlocal.data.held_out import HeldOut
from fedlocal.data.lazy.sources import DataOrigin, ExampleSet, Source
from fedlocal.methods.batches import TrainingData
from fedlocal.methods.hooks import HookRunner
from fedlocal.methods.messages import UpdateLink, find_constant_tensors
from fedlocal.methods.method import Method, WidenedLoss, are_replies_trained_models
from fedlocal.methods.optimizers import RoundSteps
from fedlocal.methods.packing import Packed
from fedlocal.methods.protocol import RunProtocol
from fedlocal.methods.state.setup_objects import SetupObjectIndex, index_shared_objects
from fedlocal.objective.scoring.decision import OPEN_DECISION, Decision
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics
from fedlocal.rounds.evaluations.scoring import ClientScore, Evaluate
from fedlocal.rounds.extensions.availability import DropOut
from fedlocal.rounds.extensions.guard import Guard
from fedlocal.rounds.goal import Goal, KeepBest
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Period
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checks import MethodError

# The scores of one client's model by set: "train", "test", "validation", "attack" for the examples
# with a backdoor's trigger, and "client" for the client's own test examples.
SetScores = dict[str, ClientScore]


class MethodState(NamedTuple):
    """The state that a `fedlocal.Method`'s run carries from one round to the next.

    Attributes:
        round_index: The number of finished rounds.
        server: The stored model and state of the server.
        clients: The clients' states, in the form that the `MethodPopulation` defines.
        steps: The sum, over finished rounds, of the most local steps that any client took.
        uplink_bytes: The total bytes sent by clients.
        downlink_bytes: The total bytes sent to clients.
        sim_seconds: The total simulated time.
        wall_seconds: The total wall-clock time.
        training_seconds: The part of `wall_seconds` spent on training.
        evaluation_seconds: The part of `wall_seconds` spent on evaluation.
        divergence: Why the run ends after this round; "" while it continues.
        client_scores: The scores by client; None unless this round evaluated the clients.
    """

    round_index: int
    server: Packed
    clients: Any
    steps: int = 0
    uplink_bytes: int = 0
    downlink_bytes: int = 0
    sim_seconds: float = 0.0
    wall_seconds: float = 0.0
    training_seconds: float = 0.0
    evaluation_seconds: float = 0.0
    divergence: str = ""
    client_scores: Mapping[int, ClientScore] | None = None


class Update(NamedTuple):
    """The outcome of one client's `train` hook.

    Attributes:
        client: The client's id.
        reply: The serialized return value of `train`. It may share memory with the model instance
            that all clients reuse, and is then valid only until the next client trains.
        steps: The number of batches that the client took.
        logs: The logged metrics by column, and internal diagnostics. They are floats, or scalar
            tensors on the GPU if the server runs in the same process.
        stored: The client's state for the next round, which is kept if the reply is accepted.
    """

    client: int
    reply: Packed
    steps: int
    logs: dict[str, Any]
    stored: Any


class MethodPopulation(ABC):
    """The interface through which the server trains and evaluates a `fedlocal.Method`'s clients.

    Attributes:
        is_local: Whether the clients run in this process instead of remotely.
    """

    is_local: ClassVar[bool] = False

    @abstractmethod
    def create_state(self, sim: MethodSimulation) -> Any:
        """Return `MethodState.clients` before the first round."""

    @abstractmethod
    def train(
        self,
        sim: MethodSimulation,
        state: MethodState,
        messages: Mapping[int, Packed],
        steps: RoundSteps,
    ) -> tuple[list[int], Iterable[Update]]:
        """Train clients on their messages; return the responders' sorted ids and their updates."""

    @abstractmethod
    def commit(self, clients: Any, stored: Mapping[int, Any]) -> Any:
        """Return `MethodState.clients` updated with `stored`, the accepted clients' next states."""

    @abstractmethod
    def score(
        self, sim: MethodSimulation, state: MethodState, ids: Sequence[int], model: Packed | None
    ) -> dict[int, SetScores]:
        """Evaluate the global model on these clients, or their personal ones if `model` is None."""


@dataclass(frozen=True, eq=False)
class MethodSimulation:
    """The configuration, data and initial model of a run of a user-defined `fedlocal.Method`.

    It does not change during the run. Attributes that are not listed here are those of
    `Simulation`, its counterpart for built-in strategies.

    Attributes:
        method: The user's method.
        model: The initial model, which nothing modifies; None if each client has its own.
        create_model: Returns a new initial model of a client, on the device.
        like: An empty tensor with the run's dtype and device.
        data: The training examples and their batches.
        client_test_source: The dataset from which the clients' own test examples are taken.
        public: Unlabeled inputs that all clients and the server may read, or None.
        protocol: The settings that the run shares with built-in strategies.
        link: Converts replies to flat updates; None unless updates are compressed or attacked.
        triggered: Test examples with the attacker's target labels, to measure attack success.
        decision: How outputs are scored: the kind of task, the class axis and the ignored target.
    """

    method: Method
    model: nn.Module | None
    create_model: Callable[[int], nn.Module]
    like: Tensor
    loss: Callable[..., Tensor]
    data: TrainingData
    train: ExampleSet | None
    test: ExampleSet | None
    validation: ExampleSet | None
    client_test: HeldOut | None
    client_test_source: Source
    client_ids: IntArray
    public: Any
    rounds: int
    max_steps: int | None
    participation: float
    seed: int
    population: MethodPopulation
    clock: Clock
    faults: DropOut
    guard: Guard
    evaluate: Evaluate
    metrics: CustomMetrics
    goal: Goal
    keep_best: KeepBest | None
    origin: DataOrigin
    protocol: RunProtocol
    link: UpdateLink | None
    triggered: ExampleSet | None = None
    decision: Decision = OPEN_DECISION
    batch_order: BatchOrder = "round"
    # Whether a loader that a hook builds may keep its order, although `batch_order` has another.
    accepts_own_loaders: bool = False
    # fedlocal cannot give a privacy guarantee for the user's training code.
    account: ClassVar[None] = None

    @property
    def clients(self) -> Clients:
        """The assignment of the examples to clients."""
        return self.data.clients

    @property
    def period(self) -> Period:
        """The rule for the number of local steps."""
        return self.data.period

    @property
    def device(self) -> torch.device:
        """The device of the run."""
        return self.like.device

    @property
    def keeps_models(self) -> bool:
        """True if each client's model lasts between rounds."""
        return self.model is None or bool(self.method.keeps_models)

    @property
    def lr(self) -> Any:
        """The learning rate of the local steps, or their schedule."""
        return self.protocol.rate or self.method.lr

    @property
    def weights(self) -> FloatArray:
        """Each client's aggregation weight, [K]; an example shared by clients counts once."""
        if self.protocol.weights == "batch_size":
            return self.data.widths.astype(np.float64)
        counts = self.clients.counts
        return counts if self.protocol.weights == "examples" else np.ones(len(counts))

    def new_model(self, client_id: Any) -> nn.Module:
        """Return a new initial model for a client; raise MethodError for an invalid id."""
        if client_id not in range(len(self.clients)):
            last = len(self.clients) - 1
            raise MethodError(f"new_model got {client_id!r}, and the clients are 0 to {last}")
        return self.create_model(int(client_id))

    @cached_property
    def hooks(self) -> HookRunner:
        """The runner of the method's hooks."""
        return HookRunner(
            self.method, seed=self.seed, device=self.device, public=self.public, model=self.model
        )

    @cached_property
    def client_loss(self) -> Callable[..., Tensor]:
        """The user's loss as it is, or a built-in loss that computes in at least float32."""
        is_built_in = str(getattr(self.loss, "__module__", "")).startswith("fedlocal.")
        return WidenedLoss(self.loss) if is_built_in else self.loss

    @cached_property
    def shared_objects(self) -> SetupObjectIndex:
        """The objects that belong to no participant, such as the closures of the model's hooks."""
        model = self.create_model(0) if self.model is None else self.model
        return index_shared_objects(self.method, self.public, self.client_loss, model)

    @cached_property
    def constants(self) -> dict[str, Tensor]:
        """The tensors of the initial model that messages need not carry."""
        return {} if self.model is None else find_constant_tensors(self.model)

    @cached_property
    def reply_parameter_names(self) -> list[str]:
        """The names of the trained parameters that each reply has; [] unless replies are models."""
        if self.model is None or not are_replies_trained_models(self.method):
            return []
        return [name for name, one in self.model.named_parameters() if one.requires_grad]

    @cached_property
    def num_trained_parameters(self) -> int:
        """The number of trained parameters of the initial model, or of the first client's."""
        model = self.create_model(0) if self.model is None else self.model
        return sum(one.numel() for one in model.parameters() if one.requires_grad)

    @cached_property
    def timer(self) -> Clock:
        """The simulated clock, configured with the clients' batches and the method's gradients."""
        batch_size = find_smallest_batch_size(self.data.batch_size)
        clock = self.clock.on_batches(self.data.widths, batch_size)
        return clock.charge_gradients(self.method.gradients_per_step)


# A run of a strategy or of a `fedlocal.Method`.
AnySimulation = Simulation | MethodSimulation


def get_device(sim: AnySimulation) -> torch.device:
    """Return the device of a run."""
    return sim.device if isinstance(sim, MethodSimulation) else sim.start.device


def get_scoring_settings(sim: AnySimulation) -> Decision:
    """Return how a run scores model outputs: the kind of task, class axis and ignored target."""
    return sim.decision if isinstance(sim, MethodSimulation) else sim.objective.decision


def replace_scoring_settings(sim: AnySimulation, decision: Decision) -> AnySimulation:
    """Return a copy of a simulation that scores model outputs as `decision` specifies."""
    if isinstance(sim, MethodSimulation):
        return replace(sim, decision=decision)
    return replace(sim, objective=replace(sim.objective, decision=decision))
