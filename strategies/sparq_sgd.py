"""SPARQ-SGD: decentralized SGD with local steps and event-triggered, compressed messages.

Clients take local steps between two synchronizations. At a synchronization, a client compares its
model with its public copy, the copy of that model that its neighbors hold. If the difference is
large enough, the client sends the compressed difference. Otherwise the client sends only a flag.

    Singh, Data, George, Diggavi. SPARQ-SGD: Event-Triggered and Compressed Communication in
    Decentralized Stochastic Optimization. 2019. https://arxiv.org/abs/1910.14280

Paper symbol -> name here: gamma -> gossip_step, C -> compressor, H -> period, w_ij -> graph,
x-hat -> public_copy, c_t -> threshold t^threshold_exponent (t counts local steps), eta_t -> lr.

With momentum the method is SQuARM-SGD; see `squarm_sgd`.

Differences from the paper:

- The trigger's eta_t is the mean learning rate of the round's local steps.
- Unbiased compressors are scaled by 1 / (1 + omega), where omega is the compressor's relative
  variance.
"""

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import QuantisedTopK, ScaledSign, TopK, Triggered
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import as_graph
from fedlocal.slots.mixing.gossip import (
    CompressedGossip,
    GossipStep,
    SparqStep,
    build_gossip_compressor,
    resolve_gossip_step_size,
)
from fedlocal.slots.mixing.graph import GraphLike
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy

SIGN_TOP_K = QuantisedTopK(TopK(0.1), ScaledSign())


def sparq_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    graph: GraphLike = "ring",
    gossip_step: GossipStep = 0.5,
    compressor: Compressor = SIGN_TOP_K,
    threshold: float = 100.0,
    threshold_exponent: float = 0.0,
    weight_decay: float = 0.0,
    momentum: float = 0.0,
    nesterov: bool = False,
) -> Strategy:
    """Build SPARQ-SGD: decentralized local SGD with event-triggered, compressed gossip.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        graph: Undirected communication graph that is the same in every round: a name such as
            `"ring"`, a mixing matrix, the path of a matrix file, a networkx graph or a `Graph`.
        gossip_step: Step size of the gossip averaging, in (0, 1]; stronger compression needs a
            smaller value. `"theory"` uses the value from the SPARQ-SGD paper's theorem.
        compressor: Compressor of the messages between neighbors. It must not have error feedback.
        threshold: Threshold of the event trigger. A client sends only if the squared distance
            between its model and its neighbors' copy of that model exceeds
            `threshold * t**threshold_exponent * lr**2`, where t counts local steps.
        threshold_exponent: Exponent with which the threshold grows over the local steps, in [0, 1).
            0 keeps the threshold constant.
        weight_decay: Weight decay of the clients' optimizer.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
    """
    step = resolve_gossip_step_size(gossip_step, SparqStep, compressor)
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(period),
        uplink=Triggered(build_gossip_compressor(compressor), threshold, threshold_exponent),
        mixing=CompressedGossip(as_graph(graph), step),
    )
