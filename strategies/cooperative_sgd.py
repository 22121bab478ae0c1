"""Cooperative SGD: local steps, after which each model becomes a weighted sum of all models.

The weights form a mixing matrix W. Equal weights give local SGD, the weights of a sparse graph give
decentralized averaging, and auxiliary variables (nodes without data) give elastic averaging. The
framework separates the effects of the period, of W and of the auxiliary variables.

    Wang, Joshi. Cooperative SGD: A Unified Framework for the Design and Analysis of
    Local-Update SGD Algorithms. JMLR 2021. https://arxiv.org/abs/1808.07576

Paper symbol -> name here: tau -> period, W -> graph, v -> auxiliary, m -> K (the number of
clients).

Differences from the paper: W does not need to be symmetric. Without auxiliary variables, W must be
doubly stochastic. With auxiliary variables, all clients must have equal weight in the consensus
model of W.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Cooperative, as_graph
from fedlocal.slots.mixing.gossip import CombineOrder
from fedlocal.slots.mixing.graph import GraphLike
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def cooperative_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    graph: GraphLike = "complete",
    auxiliary: int = 0,
    order: CombineOrder = "adapt_then_combine",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return Cooperative SGD, local steps followed by averaging with a mixing matrix.

    The update is X <- (X - lr G) W^T, for the models X, the gradients G and the mixing matrix W.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        graph: Communication graph of the clients: a name such as "ring", "torus" or "complete", a
            mixing matrix or the path of its file, a networkx graph, or a `Graph`. The graph has one
            node per client, followed by the auxiliary nodes.
        auxiliary: Number of auxiliary variables: nodes that hold a model but no data.
        order: "adapt_then_combine" averages the models after the local steps. "combine_then_adapt"
            averages the models from before the local steps, and then adds each client's own update.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(period),
        mixing=Cooperative(as_graph(graph), auxiliary, order),
    )
