"""The base classes of components whose server half needs only weighted sums of the updates."""

from abc import ABC, abstractmethod

from torch import Tensor

from fedlocal.slots.guarantees import Round
from fedlocal.vectors.trees import Tree


class ReadsSums(ABC):  # noqa: B024 - most components use the default weights
    """A mixing, correction or inner optimizer that never reads a single client's update.

    In a large cohort its `mix` or `combine` receives `RunningSums` in place of each stack [S, ...],
    so the server need not hold the updates. It may pass them to `weighted_mean` and `length`.
    The same holds for `combine_gradients`, with the weights that it is given.

    Name this class among the bases of the class that defines `mix` or `combine`. A subclass that
    overrides the method receives stacks, unless it names this class again.
    """

    def needs_stack(self) -> bool:
        """Return whether the component reads single updates after all, with its settings."""
        return False

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        """Return every vector of weights [S] that the round's sums will be asked for with.

        Multiples of a vector need not be listed. Where clients report `Round.losses` or weigh by
        their targets, it is called again whenever more have arrived; the weights of earlier clients
        may then change by a common factor only.

        Args:
            state: State of the server half of a mixing; () for other components.
            clients: Ids of the cohort, [S].
            info: Information about the round.
        """
        return (info.weights,)


class ReadsClippedSum(ABC):
    """A screening mixing that reads only the sum of the clipped updates, and their norms.

    It holds for the classes that name it among their own bases, and not for their subclasses.
    """

    @abstractmethod
    def clipping_norm(self, state: Tree) -> float:
        """Return the norm to which longer updates are scaled down, given the mixing's state."""
