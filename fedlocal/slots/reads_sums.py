"""The base classes of components whose server half needs only weighted sums of the updates."""

from abc import ABC, abstractmethod

from torch import Tensor

from fedlocal.slots.guarantees import Round
from fedlocal.vectors.trees import Tree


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
