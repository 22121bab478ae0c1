"""Mixins with which a component opts into optional features of the round.

The round tests for these classes, and never for a concrete component. The mixins of aggregation
rules that work with a compressor are in `mixing/base.py`, since compressors use this module.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from torch import Tensor

from fedlocal.slots.component import Component, Round
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.trees import Tree

if TYPE_CHECKING:
    pass


# Returns the gradient [P] and the loss [] of one mini-batch at a point [P].
BatchGradient = Callable[[Tensor], tuple[Tensor, Tensor]]
# Returns the mini-batches of a random share, in (0, 1], of a client's examples.
DrawBatches = Callable[[float], Sequence[BatchGradient]]


class SendsStartModel(ABC):  # noqa: B024 - most rules need no setting
    """Mixin for an aggregation rule whose clients send the model from before their local steps.

    It declares that `transmitted_model` does not read the trained model. With `Timing.OVERLAPPED`,
    the processes of `runtime=distributed` then send the message during the local steps. Add the
    mixin to the bases of the class that defines `transmitted_model`.
    """

    def sends_start_model(self) -> bool:
        """Return whether `transmitted_model` ignores the trained model under these settings."""
        return True


class EncodesMessages(ABC):
    """Mixin for a gossip aggregation rule that itself encodes the messages between neighbors.

    The run counts uploaded bytes from the message format that the rule's `layout` declares.
    """

    @abstractmethod
    def layout(self, size: int) -> Tree:
        """Return a `Field` for each tensor of the message to one neighbor; `size` is P."""


class SharesNoise(ABC):
    """Mixin for a compressor that needs the same random numbers for all messages of a round.

    An example is a coordinate mask that all clients share. The numbers from `shared_noise` form the
    start of the `noise` argument of `encode` and `decode`.
    """

    @abstractmethod
    def shared_noise(self, seed: int, round_index: int, size: int) -> IntArray | FloatArray:
        """Return the random numbers that all messages of a round share; `size` is P."""


class ForwardsUpdates(ABC):
    """Mixin for a downlink compressor that broadcasts the clients' individual updates.

    The server must then keep every update of the round, and not only their sum.
    """

    @abstractmethod
    def insert_updates(self, message: Tree, received: Tensor, clients: Tensor, info: Round) -> Tree:
        """Return the encoded downlink message [1, ...] with the cohort's updates inserted.

        The other arguments are those of `Mixing.mix`.
        """


class TracksDirection(ABC):
    """Mixin for a downlink compressor whose messages update an estimate of the descent direction.

    The server and the clients each keep the estimate, which starts at zero. In every round they
    move the global model by the estimate times the sum of the round's learning rates.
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
    """Marks a correction or aggregation rule that needs each client's share of all examples.

    An example is SCAFFOLD with a weighted mean of all clients' control variates. `Round.fraction`
    is then the participating clients' share of all examples, so that `fraction` times
    `Round.weights` is each client's share. Such a correction rejects aggregation with other
    weights. An aggregation rule gets that fraction unless its `weights` are "uniform".
    """


class HasWeightedForm(ABC):
    """Mixin for a gradient correction for equal weights that has a form for weighted clients.

    It counts only for a class that lists it as a direct base, since a subclass would lose its code.
    """

    @abstractmethod
    def build_weighted_form(self) -> Component:
        """Return the same correction for clients that are weighted by their examples."""


class CorrectsAfterStep(ABC):
    """Mixin for a correction that is applied to the model after each optimizer step.

    Unlike a correction of the gradient, it bypasses the optimizer's momentum. The total step length
    of a round (`step_sum`, `Round.step_sums`) is therefore the plain sum of its learning rates.
    """

    @abstractmethod
    def compute_shift(self, state: Tree, control: Tree) -> Tensor:
        """Return the vector [P] that is subtracted from the model, times the learning rate."""


class LearnsOnReceipt(ABC):
    """Mixin for a personalized model (`Companion`) that trains whenever a global model arrives.

    `learn` runs on the client's data before each round and each evaluation. For an evaluation, it
    gets the next round's mini-batches, and the learned state is not kept. Its gradients have no
    differential privacy noise, so the class must also set `reads_all_data`.
    """

    @abstractmethod
    def learn(self, state: Tree, received: Tensor, draw_batches: DrawBatches) -> Tree:
        """Return one client's state for the received model [P]; this is never batched or traced."""


class ScalesSteps(ABC):
    """Mixin for a schedule of local steps (`Period`) that scales them by each client's speed."""

    @abstractmethod
    def scaled(self, steps: IntArray, speeds: FloatArray) -> IntArray:
        """Return each client's local steps [S]; `speeds` [S] are fractions of the top speed."""


class DrawsEpochs(ABC):
    """Mixin for a schedule of local steps (`Period`) that shortens clients' epochs at random.

    In each round, a client's number of batches per epoch is multiplied by a factor from
    `drawn_shares`. Without these factors, `Period.steps` gives an upper bound. They are applied
    only if the class that defines `steps` lists `DrawsEpochs` as a direct base.
    """

    @abstractmethod
    def drawn_shares(self, seed: int, round_index: int, clients: IntArray) -> FloatArray:
        """Return the factor in (0, 1] of each client's batches per epoch in a round, [S]."""


class GroupsArrivals(ABC):
    """Mixin for a schedule of local steps (`Period`) that groups uploads in asynchronous runs.

    Clients whose uploads arrive within a time window start their next local steps together.

    Attributes:
        seconds: Simulated seconds for which the server waits after the first arrival.
    """

    seconds: float


class LimitsConcurrency(ABC):
    """Mixin for an aggregation rule (`Mixing`) under which only some asynchronous clients train.

    A client whose update has arrived is replaced by a random idle client, which may be itself.

    Attributes:
        concurrency: Number of clients that train at once.
    """

    concurrency: int


class EndsAtQuorum(ABC):
    """Mixin for a schedule of local steps (`Period`) that ends a round without waiting for all.

    All clients stop training as soon as enough of them have finished their steps.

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
    """Mixin for a wrapper component whose server-side methods only call the wrapped components.

    To decide whether the server needs individual uploads or only their sums, the run then inspects
    the wrapped components instead of the wrapper. This applies only to methods defined in a class
    that lists `Delegates` as a direct base.
    """

    @abstractmethod
    def delegates(self) -> Sequence[Component]:
        """Return the components that this component calls."""


class IgnoresSeconds(ABC):  # noqa: B024 - a marker
    """Marks a client sampler whose choices do not depend on the simulated duration of rounds.

    A finished run's times can then be recomputed for other client or network speeds. The marker
    counts only if the class that defines the sampler's `observe` lists it as a direct base.
    """


class Elementwise(ABC):  # noqa: B024 - a marker
    """Marks a component that treats each coordinate alike, and independently of the others.

    It then gives the same result on slices of a model, such as shards. The marker counts only for
    a class that lists it as a direct base, and only if the components inside it are marked too.
    """


class MatchesTorchOptimizer(ABC):  # noqa: B024 - a marker
    """Marks a client optimizer whose steps torch's SGD, Adam or AdamW can take.

    A user's own optimizer may then replace it. The marker counts only for a class that lists it as
    a direct base.
    """


class ReadsSums(ABC):  # noqa: B024 - most components use the default weights
    """Mixin for an aggregation rule, correction or client optimizer that needs only weighted sums.

    Such a component never reads a single client's update. In a large cohort its `mix` or `combine`
    receives `RunningSums` instead of each stacked tensor [S, ...], so the server need not keep the
    updates in memory. The component may pass the sums to `weighted_mean` and `l2_norm`. The same
    holds for `combine_gradients`, with the weights that it is given.

    Add this mixin to the bases of the class that defines `mix` or `combine`. A subclass that
    overrides the method receives stacked tensors, unless it lists the mixin again.
    """

    def needs_stack(self) -> bool:
        """Return whether the component's settings make it read individual updates after all."""
        return False

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        """Return every weight vector [S] with which the component will sum in this round.

        Multiples of a vector need not be listed. If clients report `Round.losses` or are weighted
        by their number of targets, this method is called again whenever more clients have arrived.
        The weights of earlier clients may then change only by a common factor.

        Args:
            state: Server-side state of an aggregation rule; () for other components.
            clients: Ids of the cohort, [S].
            info: Information about the round.
        """
        return (info.weights,)


class ReadsMeanSquare(ABC):  # noqa: B024 - a marker
    """Marks an aggregation rule that needs the updates' mean squared norm, but no single norm.

    Such a rule, for example FedExP's, can run under secure aggregation, where the server sees only
    sums. `l2_norm` then returns the root of the mean squared norm for every client. The squared
    norms are weighted like the updates. Use this marker together with `ReadsSums`.
    """


class ReadsClippedSum(ABC):
    """Mixin for an aggregation rule that needs only the sum of the clipped updates, and the norms.

    Differentially private means are such rules. The server can then clip each client update as it
    arrives and keep a running sum, instead of storing all updates. This applies only to classes
    that list the mixin as a direct base, and not to their subclasses.
    """

    @abstractmethod
    def clipping_norm(self, state: Tree) -> float:
        """Return the norm to which updates are clipped, given the aggregation rule's state."""
