"""A period that is divided over several rounds."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.period.base import Period, check_period
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class Divided(Period):
    """A schedule that spreads `period` local steps evenly over every `parts` consecutive rounds.

    Streaming DiLoCo uses it to synchronize one fragment of the model in each of these rounds. The
    example shows the cumulative number of steps.

    >>> [Divided(10, 4).steps_in(rounds) for rounds in range(5)]
    [0, 2, 5, 7, 10]
    """

    period: int
    parts: int

    def __post_init__(self) -> None:
        """Raise ValueError unless each round has a step."""
        if isinstance(self.period, Period):
            raise ValueError(
                f"a period that is divided into {self.parts} fragments must be a number, got"
                f" {self.period}; leave period= out"
            )
        check_period("period (H)", self.period)
        if self.period < self.parts:
            raise ValueError(
                f"{self.parts} fragments need a period (H) of at least as many local steps, got"
                f" {self.period}; use a longer period, or fewer fragments"
            )

    def steps(self, state: Tree, round_index: int, epoch: NDArray[np.float64]) -> NDArray[np.int64]:
        return np.full(len(epoch), self.steps_in(round_index + 1) - self.steps_in(round_index))

    def steps_in(self, rounds: int) -> int:
        return int(rounds * self.period // self.parts)
