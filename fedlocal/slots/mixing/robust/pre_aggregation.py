"""The base class of pre-aggregation steps, which replace updates with means of some updates."""

from abc import ABC, abstractmethod
from dataclasses import dataclass

from torch import Tensor

from fedlocal.slots.guarantees import Round


@dataclass(frozen=True)
class Blend(ABC):
    """Base class of pre-aggregation steps, such as bucketing, which precede robust aggregation.

    A step replaces the client updates with means of several updates. These means are more alike, so
    the robust aggregation rule discards less of the honest clients' work as outliers.
    """

    def rows(self, clients: int) -> int:
        """Return the number of updates that this step produces from `clients` updates."""
        return clients

    def most(self, clients: int) -> int:
        """Return the largest number of Byzantine clients that this step itself tolerates."""
        return clients

    @abstractmethod
    def blend(self, rows: Tensor, weights: Tensor, f: int, info: Round) -> tuple[Tensor, Tensor]:
        """Pre-aggregate the updates; return the new updates [R, P] and their weights [R].

        Args:
            rows: Changes of the clients, [S, P].
            weights: Their weights, [S].
            f: Number of Byzantine clients among them.
            info: Information about the round.
        """
