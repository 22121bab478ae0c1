"""D-PSGD: decentralized SGD, in which clients average with their neighbors after every step.

There is no server. A client communicates only with its neighbors in a graph, and information
spreads along the edges. A sparser graph needs less communication, but reaches consensus more
slowly.

    Lian, Zhang, Zhang, Hsieh, Zhang, Liu. Can Decentralized Algorithms Outperform Centralized
    Algorithms? A Case Study for Decentralized Parallel Stochastic Gradient Descent. 2017.
    https://arxiv.org/abs/1705.09056

Paper symbol -> name here: gamma -> lr, W -> graph.

Differences from the paper: the paper's update is X W - lr G, with the gradients taken at the models
before averaging. `order="combine_then_adapt"` selects that update. The default is (X - lr G) W, as
in Cooperative SGD. On a complete graph the default equals mini-batch SGD, whereas the paper's
update does not.
"""

from fedlocal.slots import Rate
from fedlocal.slots.mixing.gossip import CombineOrder
from fedlocal.slots.mixing.graph import GraphLike
from fedlocal.slots.strategy import Strategy

from .cooperative_sgd import cooperative_sgd


def d_psgd(
    lr: float | Rate = 0.1,
    graph: GraphLike = "ring",
    order: CombineOrder = "adapt_then_combine",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return D-PSGD, decentralized SGD with one local step and one gossip step per round.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        graph: Communication graph of the clients: a name such as "ring", "torus" or "complete", a
            mixing matrix or the path of its file, a networkx graph, or a `Graph`.
        order: "adapt_then_combine" averages the models after the local step. "combine_then_adapt",
            the paper's order, averages the models from before the local step, and then adds each
            client's own update.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return cooperative_sgd(lr, 1, graph, 0, order, momentum, nesterov, weight_decay)
