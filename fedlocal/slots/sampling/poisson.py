"""Poisson sampling, which gives the tightest accounting for differential privacy."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.sampling.base import Sampling
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.rng import Purpose, derive_client_rng_keys


@dataclass(frozen=True)
class PoissonSampling(Sampling):
    """Select each client with the same probability in every round, independently of all others.

    So the size of a cohort varies, and a cohort may be empty.

    Attributes:
        bound: Maximum cohort size; a larger cohort is reduced to a random subset. None sets no
            limit.
    """

    bound: int | None = None

    def __post_init__(self) -> None:
        """Raise ValueError unless the bound is a positive whole number or None."""
        if self.bound is not None:
            check_integer("sampling.bound", self.bound, 1, "; null (None) keeps all clients")

    def cohort(
        self, num_clients: int, participation: float, seed: int, round_index: int
    ) -> NDArray[np.int64]:
        clients = np.arange(num_clients, dtype=np.int64)
        keys = derive_client_rng_keys(seed, Purpose.SAMPLING, clients, round_index)
        joined = clients if participation == 1 else clients[keys < np.uint64(participation * 2**64)]
        if self.bound is None or len(joined) <= self.bound:
            return joined
        # Among those that joined, the order of the keys is random.
        return np.sort(joined[np.argpartition(keys[joined], self.bound)[: self.bound]])
