"""Samplings that need no feedback: a fixed set of clients, round robin and Poisson sampling."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedlocal.slots.guarantees import Guarantee
from fedlocal.slots.sampling.base import Candidates, Choice, Sampling, cohort_size, smallest
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.rng import Purpose, derive_client_rng_keys
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class Fixed(Sampling):
    """Select the same clients in every round; an unavailable client is not replaced.

    Attributes:
        clients: Ids of the clients. As many as the cohort size take part, from the start of the
            list, or all of them if participation is 1. None stands for all clients.
    """

    clients: Sequence[int] | None = None

    def __post_init__(self) -> None:
        """Raise ValueError for invalid or repeated client ids, or an empty list."""
        if self.clients is None:
            return
        clients = tuple(self.clients)
        for client in clients:
            check_integer("sampling.clients", client, 0, "; for example [0,2,5]")
        if not clients or len(set(clients)) < len(clients):
            raise ValueError(
                f"sampling.clients must name some clients, each once, got {list(clients)}; for"
                " example [0,2,5]"
            )
        # A list has no hash.
        object.__setattr__(self, "clients", clients)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """`BARRIER`: an asynchronous run has no cohorts to select."""
        return frozenset({Guarantee.BARRIER})

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """`FULL_PARTICIPATION` if `clients` is given."""
        return frozenset() if self.clients is None else frozenset({Guarantee.FULL_PARTICIPATION})

    def cohort(
        self, num_clients: int, participation: float, seed: int, round_index: int
    ) -> NDArray[np.int64]:
        clients = range(num_clients) if self.clients is None else self.clients
        return np.sort(np.array(clients[: cohort_size(num_clients, participation)], dtype=np.int64))

    def check(self, num_clients: int, participation: float) -> None:
        if self.clients is not None and max(self.clients) >= num_clients:
            raise ValueError(
                f"sampling.clients names client {max(self.clients)}, and the clients are 0 to"
                f" {num_clients - 1}"
            )


@dataclass(frozen=True)
class RoundRobin(Choice):
    """Select clients cyclically in order of id, advancing by one cohort size in each round.

    An unavailable client is skipped, and the next available client takes its place.
    """

    def choose(self, state: Tree, candidates: Candidates) -> IntArray:
        count = candidates.num_clients
        first = candidates.round_index * cohort_size(count, candidates.participation)
        return smallest((candidates.clients - first) % count, candidates.clients, candidates.wanted)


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
