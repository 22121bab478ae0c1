"""SQuARM-SGD: SPARQ-SGD with Nesterov momentum on every client.

As in SPARQ-SGD, clients take local steps and then send compressed model differences to their
neighbors if their models have changed enough. Each client keeps its own momentum buffer, which is
not averaged.

    Singh, Data, George, Diggavi. SQuARM-SGD: Communication-Efficient Momentum SGD for
    Decentralized Optimization. 2021. https://arxiv.org/abs/2005.07041

Paper symbol -> name here: beta -> momentum, v_i -> velocity. The other symbols are the same as in
`sparq_sgd`.

Differences from the paper: the same as for `sparq_sgd`.
"""

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.mixing.gossip import GossipStep
from fedlocal.slots.mixing.graph import GraphLike
from fedlocal.slots.strategy import Strategy

from .sparq_sgd import SIGN_TOP_K, sparq_sgd


def squarm_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    graph: GraphLike = "ring",
    gossip_step: GossipStep = 0.5,
    compressor: Compressor = SIGN_TOP_K,
    momentum: float = 0.9,
    threshold: float = 0.0,
    threshold_exponent: float = 0.0,
    weight_decay: float = 0.0,
    nesterov: bool = True,
) -> Strategy:
    """Build SQuARM-SGD: decentralized momentum SGD with event-triggered, compressed gossip.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        graph: Undirected communication graph that is the same in every round: a name such as
            `"ring"`, a mixing matrix, the path of a matrix file, a networkx graph or a `Graph`.
        gossip_step: Step size of the gossip averaging, in (0, 1]; stronger compression needs a
            smaller value. `"theory"` uses the value from the SPARQ-SGD paper's theorem.
        compressor: Compressor of the messages between neighbors. It must not have error feedback.
        momentum: Momentum of the clients' SGD.
        threshold: Threshold of the event trigger. A client sends only if the squared distance
            between its model and its neighbors' copy of that model exceeds
            `threshold * t**threshold_exponent * lr**2`, where t counts local steps.
        threshold_exponent: Exponent with which the threshold grows over the local steps, in [0, 1).
            0 keeps the threshold constant.
        weight_decay: Weight decay of the clients' optimizer.
        nesterov: Whether the clients use Nesterov momentum.
    """
    return sparq_sgd(
        lr=lr,
        period=period,
        graph=graph,
        gossip_step=gossip_step,
        compressor=compressor,
        threshold=threshold,
        threshold_exponent=threshold_exponent,
        weight_decay=weight_decay,
        momentum=momentum,
        nesterov=nesterov and momentum != 0,
    )
