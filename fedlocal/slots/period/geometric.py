"""A random period: a coin flip that all clients share ends each round."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.period.base import Period
from fedlocal.utils.checks import check_number, check_seed
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class GeometricPeriod(Period):
    """A random period: after each local step, the round ends with probability 1 / `mean`.

    All clients use the same coin tosses. The tosses are derived from `seed`, so they need not be
    sent.

    Attributes:
        mean: Expected number of local steps per round, at least 1.
        seed: Seed of the coin tosses.

    >>> GeometricPeriod(1).steps((), 0, np.ones(2))
    array([1, 1])
    """

    mean: float
    seed: int = 0

    def __post_init__(self) -> None:
        """Raise ValueError for a mean below 1, or a seed that is no whole number."""
        hint = "; it is 1 / the probability of a synchronization"
        check_number("the mean period (H)", self.mean, hint, least=1)
        check_seed(self.seed)

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        coin = create_generator(self.seed, Purpose.COIN, 0, round_index)
        return np.full(len(epoch), coin.geometric(1 / self.mean))
