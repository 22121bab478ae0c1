"""Power-of-choice: select the clients with the largest loss among random candidates."""

from dataclasses import dataclass
from typing import Literal, get_args

import numpy as np

from fedlocal.slots.capabilities import IgnoresSeconds
from fedlocal.slots.sampling.base import (
    Attendance,
    Candidates,
    Choice,
    cohort_size,
    draw_client_exponentials,
    smallest,
)
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.rng import Purpose, derive_step_seeds
from fedlocal.vectors.trees import Tree

Losses = Literal["fresh", "last"]


@dataclass(frozen=True)
class PowerOfChoice(Choice, IgnoresSeconds):
    """Power-of-choice: select the clients with the largest losses among d random candidates.

    Candidates are drawn in proportion to their dataset sizes. The selection is deliberately biased
    toward clients on which the model performs badly: the loss falls faster, but toward a point that
    is not quite the optimum of the mean loss. If d is the cohort size this is plain sampling, and
    if d is the number of clients it is greedy.

    Reference: Cho, Wang, Joshi. 2020. https://arxiv.org/abs/2010.01243

    Attributes:
        candidates: Number of candidates, d. None uses twice the cohort size, capped at all clients.
        losses: "fresh": the candidates receive the model, compute its loss on all of their examples
            and report it before the round. "last": the mean loss of the local steps in the last
            round of each client, which costs no message; clients without a loss are selected first.
    """

    candidates: int | None = None
    losses: Losses = "fresh"

    def __post_init__(self) -> None:
        """Raise ValueError unless `candidates` is positive and `losses` is a known value."""
        if self.candidates is not None:
            check_integer("sampling.candidates", self.candidates, 1)
        if self.losses not in get_args(Losses):
            raise ValueError(
                f"sampling.losses must be {' or '.join(get_args(Losses))}, got {self.losses!r}"
            )

    @property
    def polls(self) -> bool:
        """Whether candidates report their loss before the round, as with losses="fresh"."""
        return self.losses == "fresh"

    def check(self, num_clients: int, participation: float) -> None:
        size = cohort_size(num_clients, participation)
        if self.candidates is not None and not size <= self.candidates <= num_clients:
            raise ValueError(
                f"sampling.candidates must be from {size}, the size of a cohort, to {num_clients},"
                f" the number of clients, got {self.candidates}"
            )

    def init(self, num_clients: int) -> Tree:
        return () if self.polls else np.full(num_clients, np.inf)

    def ask(self, state: Tree, candidates: Candidates) -> IntArray:
        clients = candidates.clients
        size = 2 * candidates.wanted if self.candidates is None else self.candidates
        keys = draw_client_exponentials(clients, candidates) / candidates.counts[clients]
        return smallest(keys, clients, size)

    def choose(self, state: Tree, candidates: Candidates) -> IntArray:
        asked = candidates.asked
        losses = candidates.losses
        if not self.polls:
            asked = self.ask(state, candidates)
            losses = state[asked]
        # Break ties with new random numbers: the numbers that selected the candidates are biased,
        # being smaller for candidates with fewer examples.
        keys = derive_step_seeds(
            candidates.seed, Purpose.SAMPLING, asked, candidates.round_index, 1
        )
        order = np.lexsort((keys[:, 0], -losses))
        return np.sort(asked[order[: candidates.wanted]])

    def observe(self, state: Tree, attendance: Attendance) -> Tree:
        losses = state.copy()
        losses[attendance.clients] = attendance.losses
        return losses
