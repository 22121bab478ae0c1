"""Aggregate groups of clients: regions with their own servers, and clusters of similar updates."""

from abc import ABC, abstractmethod
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.slots.component import Guarantee, Round
from fedlocal.slots.mixing.base import Mixing
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class InRegions(Mixing):
    """Base class of hierarchical aggregation through G regional servers.

    Clients report to their region's server, and the regional servers to a global server. The tensor
    `anchor` of models to send has a row for each client: the model of the client's region.

    A message between a region and the global server is an uncompressed vector [P]. The run counts
    and times these messages from the counts that the method `sent` returns. In synchronous rounds
    the global server waits for all messages of a round, and answers each.

    Attributes:
        regions: Number of regions, each a block of consecutive clients; or a list whose entry i
            (modulo the list's length) is the region of client i.
    """

    regions: int | tuple[int, ...] = 2

    def __post_init__(self) -> None:
        """Raise ValueError unless `regions` is a count, or lists ids from 0 without gaps."""
        if not hasattr(self.regions, "__iter__") or isinstance(self.regions, str):
            check_integer("regions", self.regions, 1, "; or list the region of each client")
            return
        listed = tuple(np.asarray([*self.regions]).tolist())  # type: ignore[misc]
        are_integers = listed and all(type(region) is int for region in listed)
        if not are_integers or {*listed} != {*range(len({*listed}))}:
            raise ValueError(
                f"a list of regions must hold 0, 1, ... without a gap, got {[*listed]}; it is the"
                " region of each client, as [0,0,1]"
            )
        object.__setattr__(self, "regions", listed)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also that the clients of a region start their updates from the same model."""
        return super().requires | {Guarantee.LOSSLESS_DOWNLINK, Guarantee.FRESH_PUBLIC_COPY}

    def of_clients(self, num_clients: int) -> IntArray:
        """Return the region of each client, [K].

        Raises:
            ValueError: There are too few clients.
        """
        regions = self.regions
        clients = np.arange(num_clients)
        if isinstance(regions, tuple) and len(regions) <= num_clients:
            return np.array(regions)[clients % len(regions)]
        if not isinstance(regions, tuple) and regions <= num_clients:
            return clients * regions // num_clients
        raise ValueError(
            f"regions={regions} needs more clients than K={num_clients}; take fewer, or raise K"
        )

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.repeat(num_clients, 1)

    @abstractmethod
    def sent(self, state: Tree) -> Tensor:
        """Return how many messages each region has sent to the global server so far, [G]."""

    def close_cycle(self, state: Tree, anchor: Tensor) -> Tensor | None:
        """Return the model [P] of a synchronous run that ends here; None if it is `consensus`.

        The run charges one more exchange of every region for it, and keeps `state` as it is.
        """
        return None


class MixesRegions(ABC):
    """Mixin for hierarchical aggregation that can work on one model per region, not per client.

    A region is a group of clients under one regional server. With this mixin, a large run stores
    each region's model once instead of copying it for every client. This applies only to classes
    that list `MixesRegions` as a direct base, and not to their subclasses.
    """

    @abstractmethod
    def mix_regions(
        self, state: Tree, models: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        """Return the updates of the regions' models [G, P] and the next state; see `Mixing.mix`."""


@dataclass(frozen=True)
class AsynchronousRegions(InRegions):
    """Base class of hierarchical aggregation whose regional servers work asynchronously.

    A regional server and its clients continue training while its update travels to the global
    server and the reply travels back. It sends no further update until the reply has arrived. The
    aggregation state holds the messages in transit.
    """

    @property
    def requires(self) -> frozenset[Guarantee]:
        """The same guarantees as `InRegions`, except for `BARRIER`."""
        return super().requires - {Guarantee.BARRIER}

    @abstractmethod
    def at_global_server(self, state: Tree, region: int) -> Tree:
        """Apply a region's message on the global server; return the state, with the reply."""

    @abstractmethod
    def at_region(self, state: Tree, region: int, model: Tensor) -> tuple[Tensor, Tree]:
        """Apply the global server's reply in a region; return its model [P] and the next state."""


def cluster_by_direction(updates: Tensor, max_clusters: int) -> Tensor:
    """Cluster client updates [S, P] by direction; return each one's cluster index from 0, [S].

    The clustering is agglomerative, and ignores the norms of the updates.

    >>> cluster_by_direction(torch.tensor([[1.0, 0.0], [0.0, 2.0], [9.0, 1.0]]), 2).tolist()
    [0, 1, 0]
    """
    from scipy.cluster.hierarchy import fcluster, linkage

    if len(updates) < 2:
        return torch.zeros(len(updates), dtype=torch.int64, device=updates.device)
    directions = nn.functional.normalize(updates.cpu().double()).numpy()
    labels = fcluster(linkage(directions, "ward"), max_clusters, "maxclust")
    # Renumber by first occurrence, because SciPy's labels depend on its linkage tree.
    _, first, group = np.unique(labels, return_index=True, return_inverse=True)
    return torch.from_numpy(np.argsort(np.argsort(first))[group]).to(updates.device)
