"""AD-PSGD: asynchronous decentralized SGD, in which a client averages with one random neighbor.

There is no server and no synchronization barrier. A client computes its gradients at the model that
it held when it started computing. When the client finishes, it and a random neighbor both replace
their models with the mean of the two models, and the client then adds its own update. The neighbor
continues to compute at its old model.

    Lian, Zhang, Zhang, Liu. Asynchronous Decentralized Parallel Stochastic Gradient Descent. 2018.
    https://arxiv.org/abs/1710.06952

Paper symbol -> name here: x_i -> row i of anchor (the model of client i), W_k -> the averaging of
the pair, gamma -> lr.

Differences from the paper:

- A client may take more than one local step (`period`). The paper takes one step.
- Averaging a pair is atomic and takes the time of one exchange. There are therefore no deadlocks,
  and the graph does not need to be bipartite.
- The neighbor's traffic is counted as part of the client's exchange.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Mixing, Period, Rate, Round, Timing
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Graph, RandomPairs, as_graph, check_graph, describe
from fedlocal.slots.mixing.graph import GraphLike
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.rng import Purpose, create_generator


class PairState(NamedTuple):
    """State of `PairAverage`: the adjacency matrix of the communication graph.

    Attributes:
        links: 1 where clients i and j are neighbors, else 0, [K, K].
    """

    links: Tensor


@dataclass(frozen=True)
class PairAverage(Mixing):
    """Pairwise averaging of an arriving client's model with a random neighbor's model.

    For client i and neighbor j: x_i, x_j <- (x_i + x_j) / 2, then x_i <- x_i + update of client i.

    Attributes:
        graph: Undirected communication graph of the clients.
        seed: Seed of the random choice of neighbors.
    """

    graph: Graph
    seed: int = 0

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require a lossless downlink: each client receives its own model from the server."""
        return frozenset({Guarantee.LOSSLESS_DOWNLINK})

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.repeat(num_clients, 1)

    def describe(self, num_clients: int) -> str:
        return describe(self.graph, num_clients)

    def init(self, x: Tensor, num_clients: int) -> PairState:
        if num_clients < 2:
            raise ValueError(f"pairs of clients need K >= 2, got K={num_clients}")
        if isinstance(self.graph, RandomPairs):
            raise ValueError(
                f"graph={self.graph} has different links in each round, and ad_psgd draws its"
                " pairs itself; use graph=complete"
            )
        check_graph(self.graph, num_clients, symmetric=True)
        links = torch.from_numpy(self.graph.links(0, num_clients))
        return PairState(links.to(x.device, torch.int64))

    def exchanged_rows(self, state: PairState, client: int, info: Round) -> Tensor:
        draw = create_generator(self.seed, Purpose.NEIGHBOUR, client, info.round_index).random()
        neighbors = state.links[client].nonzero().reshape(-1)
        client_row = torch.tensor([client], device=neighbors.device)
        return torch.cat([client_row, neighbors[int(draw * len(neighbors))].reshape(1)])

    def mix(
        self, state: PairState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, PairState]:
        client_model, neighbor_model = anchor
        mean = (client_model + neighbor_model) / 2
        return torch.stack([mean + received[0], mean]) - anchor, state


def ad_psgd(
    lr: float | Rate = 0.1,
    period: int | Period = 1,
    graph: GraphLike = "ring",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    seed: int = 0,
) -> Strategy:
    """Return AD-PSGD, asynchronous decentralized SGD with pairwise model averaging.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps between two exchanges of a client, or a schedule of them.
        graph: Communication graph of the clients: a name such as "ring", "torus" or "complete", a
            mixing matrix or the path of its file, a networkx graph, or a `Graph`. The graph must be
            undirected, and "random_pairs" is not allowed.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        seed: Seed of the random choice of neighbors.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(period),
        mixing=PairAverage(as_graph(graph), seed),
        timing=Timing.ASYNCHRONOUS,
    )
