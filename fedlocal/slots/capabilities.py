"""Mixins with which a component opts into optional features of the round.

The round tests for these classes, and never for a concrete component. A class that does not inherit
from a mixin may use that mixin's member names for any other purpose.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor

from fedlocal.slots.component import Component
from fedlocal.slots.guarantees import Round
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.trees import Tree

if TYPE_CHECKING:
    from fedlocal.slots.compress.base import Compressor

# Returns the gradient [P] and the loss [] of one mini-batch at a point [P].
BatchGradient = Callable[[Tensor], tuple[Tensor, Tensor]]
# Returns the mini-batches of a random share, in (0, 1], of a client's examples.
DrawBatches = Callable[[float], Sequence[BatchGradient]]


class KeepsLocalModel(ABC):
    """An aggregation rule whose clients keep their local models and merge the broadcast into them.

    Attributes:
        delay: Local steps that a client takes after it has sent its update.
    """

    delay: int

    @abstractmethod
    def remember(self, x: Tensor, held: Tensor, uplink: "Compressor", noise: Tensor) -> Tree:
        """Return the state that a client keeps after a round; called instead of `Mixing.end`.

        Args:
            x: The local model after the last step, [P].
            held: The global model that the client received, [P].
            uplink: The compressor of the run's uplink.
            noise: The random numbers of the client's upload.
        """


class SendsStartModel(ABC):  # noqa: B024 - most rules need no setting
    """Mixin for an aggregation rule whose `transmitted_model` does not read the trained model.

    With `Timing.OVERLAPPED`, the ranks of `runtime=distributed` then send the message during the
    local steps. Add the mixin to the bases of the class that defines `transmitted_model`.
    """

    def sends_start_model(self) -> bool:
        """Return whether `transmitted_model` ignores the trained model under these settings."""
        return True


class EncodesMessages(ABC):
    """An aggregation rule that encodes its own messages; their size counts as the uplink bytes."""

    @abstractmethod
    def layout(self, size: int) -> Tree:
        """Return a `Field` for each tensor of the message to one neighbor; `size` is P."""


class LocalRound(NamedTuple):
    """The inputs and results of a client's local steps, passed to a `RunsOnClients` rule.

    Attributes:
        start: The model before the local steps, [P].
        trained: The model after the local steps, [P].
        lr: Mean learning rate of the local steps, [].
        incoming: The second vector that the rule's `Mixing.begin` returned, [P].
        control: The client's part of the result of `compute_controls`.
    """

    start: Tensor
    trained: Tensor
    lr: Tensor
    incoming: Tensor
    control: Tree


class RunsOnClients(ABC):
    """An aggregation rule whose clients upload rule-specific messages instead of model updates."""

    @abstractmethod
    def build_uplink(self) -> "Compressor":
        """Return the compressor of the messages, which must be the strategy's uplink."""

    @abstractmethod
    def compute_message(self, memory: Tree, local: LocalRound) -> tuple[Tensor, Tree]:
        """Return the values that the uplink encodes, and the client's next memory.

        It is called in place of `Mixing.transmitted_model`.
        """

    def compute_controls(self, state: Tree, anchor: Tensor, round_index: int) -> Tree:
        """Return the `PerClient` values to broadcast instead of the correction's control vector."""
        return ()


class SharesNoise(ABC):
    """A compressor whose first random numbers are equal for all messages of a round."""

    @abstractmethod
    def shared_noise(self, seed: int, round_index: int, size: int) -> IntArray | FloatArray:
        """Return the random numbers that all messages of a round share; `size` is P."""


class ForwardsUpdates(ABC):
    """A downlink whose message consists of the clients' updates, so the server keeps them all."""

    @abstractmethod
    def insert_updates(self, message: Tree, received: Tensor, clients: Tensor, info: Round) -> Tree:
        """Return the encoded downlink message [1, ...] with the cohort's updates inserted.

        The other arguments are those of `Mixing.mix`.
        """


class TracksDirection(ABC):
    """A downlink whose server and clients track a direction along which the global model moves.

    The direction is zero before the first round.
    """

    @abstractmethod
    def with_step_sum(self, state: Tree, step_sum: Tensor) -> Tree:
        """Return the sender's state with the sum of the round's learning rates, [A]."""

    @abstractmethod
    def compute_model_change(self, state: Tree) -> Tensor:
        """Return the change of the global model [A, P], given the sender's state after `encode`."""

    def needs_full_model(self, state: Tree) -> bool:
        """Return whether clients need the whole model after a step from this state."""
        return False


class WeighsExamples(ABC):  # noqa: B024 - a marker
    """Marks a correction whose server keeps a mean of all clients, weighted by example count.

    With it, `Round.fraction` is the cohort's share of all examples, so that `fraction` times
    `Round.weights` is each client's share. Aggregation with other weights is rejected.
    """


class CorrectsAfterStep(ABC):
    """A correction that moves the model after the optimizer's step, and so bypasses its momentum.

    With it, `step_sum` and `Round.step_sums` are plain sums of the learning rates.
    """

    @abstractmethod
    def compute_shift(self, state: Tree, control: Tree) -> Tensor:
        """Return the vector [P] that is subtracted from the model, times the learning rate."""


class LearnsOnReceipt(ABC):
    """A personalized model that trains on local data before each round and each evaluation.

    An evaluation draws the batches of the next round, and discards the state. The gradients have no
    privacy noise, so the companion must also set `reads_all_data`.
    """

    @abstractmethod
    def learn(self, state: Tree, received: Tensor, draw_batches: DrawBatches) -> Tree:
        """Return one client's state for the received model [P]; this is never batched or traced."""


class ScalesSteps(ABC):
    """A period whose number of local steps depends on the speed of each client."""

    @abstractmethod
    def scaled(self, steps: IntArray, speeds: FloatArray) -> IntArray:
        """Return each client's local steps [S]; `speeds` [S] are fractions of the top speed."""


class DrawsEpochs(ABC):
    """A period that shortens each client's epochs at random; `steps` alone gives the upper bound.

    This applies only to the `steps` of a class that lists `DrawsEpochs` as a direct base.
    """

    @abstractmethod
    def drawn_shares(self, seed: int, round_index: int, clients: IntArray) -> FloatArray:
        """Return the factor in (0, 1] of each client's batches per epoch in a round, [S]."""


class GroupsArrivals(ABC):
    """A period under which asynchronous clients that arrive close together restart together.

    Attributes:
        seconds: Simulated seconds for which the server waits after the first arrival.
    """

    seconds: float


class EndsAtQuorum(ABC):
    """A period that stops all clients once enough of them have finished.

    Attributes:
        clients: Number of clients that must finish, if it is fixed.
    """

    clients: int | None

    @abstractmethod
    def stop(self, finishes: FloatArray, invited: int) -> float:
        """Return the time at which all clients stop, given their finishing times [S] in seconds.

        `invited` is the number of sampled clients.
        """


class Delegates(ABC):
    """A component whose server methods only call those of other components.

    The promise covers only the methods of a class that lists `Delegates` as a direct base.
    """

    @abstractmethod
    def delegates(self) -> Sequence[Component]:
        """Return the components that this component calls."""


class IgnoresSeconds(ABC):  # noqa: B024 - a marker
    """Marks a client selection rule whose `observe` does not read simulated seconds.

    The times of its runs can therefore be recomputed with another clock.

    The promise covers only the `observe` of a class that lists `IgnoresSeconds` as a direct base.
    """
