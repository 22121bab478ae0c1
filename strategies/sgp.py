"""SGP: stochastic gradient push, which is decentralized SGD over directed graphs.

On a directed graph, plain gossip averaging is biased toward the clients with the most outgoing
links. In push-sum, every client also passes on a scalar weight, split in the same proportions as
its model. The model divided by this weight is unbiased.

    Assran, Loizou, Ballas, Rabbat. Stochastic Gradient Push for Distributed Deep Learning. 2019.
    https://arxiv.org/abs/1811.10792

Paper symbol -> name here: x_i -> numerators, w_i -> weights, z_i = x_i / w_i -> anchor, P -> graph,
gamma -> lr.

Differences from the paper:

- The local steps change the numerator x_i by the same vector as z_i. For period 1 this is the
  paper's rule. For longer periods the steps are taken on z_i with the learning rate `lr`,
  regardless of the weight w_i.
- The weights are not sent, because sender and receiver can both compute them from the graph.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Graph, OwnModels, as_graph, check_graph, describe
from fedlocal.slots.mixing.graph import (
    GraphLike,
    apply_mixing_matrix,
    build_adjacency,
)
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy

if TYPE_CHECKING:
    from fedlocal.slots.mixing.topology import Links


class PushSumState(NamedTuple):
    """State of `PushSum`, in which the model of client i is x_i / w_i.

    Attributes:
        numerators: The clients' unnormalized models x_i, [K, P].
        weights: The clients' push-sum weights w_i, [K]; their sum is always K.
    """

    numerators: Tensor
    weights: Tensor


@dataclass(frozen=True)
class PushSum(OwnModels):
    """Push-sum gossip, which averages the clients' models over a directed graph.

    x <- P (x + updates) and w <- P w, where P is the mixing matrix, and the numerators x and the
    weights w have one row per client. Clients start from x / w.
    """

    graph: Graph

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also require a lossless uplink: neighbors do not hold the previous model."""
        return super().requires | {Guarantee.LOSSLESS_UPLINK}

    def describe(self, num_clients: int) -> str:
        return describe(self.graph, num_clients)

    def links(self, round_index: int, num_clients: int) -> Links:
        return build_adjacency(self.graph, round_index, num_clients)

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.repeat(num_clients, 1)

    def init(self, x: Tensor, num_clients: int) -> PushSumState:
        check_graph(self.graph, num_clients, rows=False, nonnegative=True)
        rounds = range(self.graph.rounds(num_clients))
        matrices = (self.graph.sparse_matrix(t, num_clients) for t in rounds)
        if not all((matrix.diagonal() > 0).all() for matrix in matrices):
            raise ValueError(
                f"graph={self.graph}: a node that keeps no share of its own model may lose all its"
                " weight; make the diagonal positive"
            )
        return PushSumState(x.repeat(num_clients, 1), x.new_ones(num_clients))

    def mix(
        self, state: PushSumState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, PushSumState]:
        shares = self.graph.sparse_matrix(info.round_index, len(anchor))
        numerators = apply_mixing_matrix(shares, state.numerators.index_add(0, clients, received))
        weights = apply_mixing_matrix(shares, state.weights[:, None])[:, 0]
        return numerators / weights.unsqueeze(1) - anchor, PushSumState(numerators, weights)


def sgp(
    lr: float | Rate = 0.1,
    period: int | Period = 1,
    graph: GraphLike = "one_peer_exponential",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build SGP (stochastic gradient push): decentralized SGD with push-sum averaging.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        graph: Communication graph, which may be directed: a name such as `"ring"`, a mixing matrix,
            the path of a matrix file, a networkx graph or a `Graph`. Each column of its matrix must
            sum to 1, and the diagonal must be positive.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(period),
        mixing=PushSum(as_graph(graph)),
    )
