"""Base classes by which a component asks the round for more than the usual calls of its slot.

The round tests for these classes, and never for a concrete component. A class that does not
inherit from one may use its member names for any other purpose.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING

from torch import Tensor

from fedlocal.slots.component import Component
from fedlocal.slots.guarantees import Round
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.trees import Tree

if TYPE_CHECKING:
    from fedlocal.slots.compress.base import Compressor


class KeepsLocalModel(ABC):
    """An aggregation rule whose clients keep their local models and merge the broadcast into them.

    Attributes:
        delay: Local steps that a client takes after it has sent its update.
    """

    delay: int

    @abstractmethod
    def remember(self, x: Tensor, held: Tensor, uplink: "Compressor", noise: Tensor) -> Tree:
        """Return a client's memory after a round; it is called in place of `Mixing.end`.

        Args:
            x: The local model after the last step, [P].
            held: The global model that the client received, [P].
            uplink: The compressor of the run's uplink.
            noise: The random numbers of the client's upload.
        """


class EncodesMessages(ABC):
    """An aggregation rule that encodes its own messages, whose bytes replace the uplink's."""

    @abstractmethod
    def layout(self, size: int) -> Tree:
        """Return a `Field` for each tensor of the message to one neighbor; `size` is P."""


class SharesNoise(ABC):
    """A compressor whose first random numbers are equal for all messages of a round."""

    @abstractmethod
    def shared_noise(self, seed: int, round_index: int, size: int) -> IntArray:
        """Return these numbers for vectors of length `size`."""


class ForwardsUpdates(ABC):
    """A downlink whose message consists of the clients' updates, so the server keeps them all."""

    @abstractmethod
    def filled(self, message: Tree, received: Tensor, clients: Tensor, info: Round) -> Tree:
        """Return the encoded message [1, ...] with the cohort's updates; see `Mixing.mix`."""


class TracksDirection(ABC):
    """A downlink whose ends both keep a direction, along which the global model moves.

    The direction is zero before the first round.
    """

    @abstractmethod
    def with_step_sum(self, state: Tree, step_sum: Tensor) -> Tree:
        """Return the sender's state with the sum of the round's learning rates, [A]."""

    @abstractmethod
    def model_change(self, state: Tree) -> Tensor:
        """Return the change of the global model [A, P], given the sender's state after `encode`."""

    def sends_model(self, state: Tree) -> bool:
        """Return whether clients need the whole model after a step from this state."""
        return False


class ScalesSteps(ABC):
    """A period whose number of local steps depends on the speed of each client."""

    @abstractmethod
    def scaled(self, steps: IntArray, speeds: FloatArray) -> IntArray:
        """Return the steps [S] of clients with these fractions [S] of the highest speed."""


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
        """Return the second at which clients stop that would finish at these seconds, [S]."""


class Delegates(ABC):
    """A component whose server methods only call those of other components.

    This holds for the methods of the classes that name it among their own bases.
    """

    @abstractmethod
    def delegates(self) -> Sequence[Component]:
        """Return these components."""


class IgnoresSeconds(ABC):  # noqa: B024 - a marker
    """A sampling whose `observe` does not read simulated seconds, so its runs can be retimed.

    This holds for the `observe` of the classes that name it among their own bases.
    """
