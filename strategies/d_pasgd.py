"""Decentralized periodic averaging SGD (D-PASGD): local steps, then one gossip step.

A client averages its model only with its few neighbors in a graph, and only once per round.

    Wang, Joshi. Cooperative SGD: A Unified Framework for the Design and Analysis of
    Local-Update SGD Algorithms. JMLR 2021. https://arxiv.org/abs/1808.07576

Paper symbol -> name here: tau -> period, W -> graph.

Differences from the paper: the update rule is the same. The graph may be directed or may change
from round to round, provided that the rows and the columns of every W sum to 1.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.mixing.gossip import CombineOrder
from fedlocal.slots.mixing.graph import GraphLike
from fedlocal.slots.strategy import Strategy

from .cooperative_sgd import cooperative_sgd


def d_pasgd(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    graph: GraphLike = "ring",
    order: CombineOrder = "adapt_then_combine",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return D-PASGD, in which clients average with their neighbors after the local steps.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        graph: Communication graph of the clients: a name such as "ring", "torus" or "complete", a
            mixing matrix or the path of its file, a networkx graph, or a `Graph`.
        order: "adapt_then_combine" averages the models after the local steps. "combine_then_adapt"
            averages the models from before the local steps, and then adds each client's own update.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return cooperative_sgd(lr, period, graph, 0, order, momentum, nesterov, weight_decay)
