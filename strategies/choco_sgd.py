"""CHOCO-SGD: decentralized SGD in which neighbors exchange compressed model differences.

Every client has a public copy of its model, which its neighbors also hold. The client sends the
compressed difference between its model and the public copy, and takes a gossip step toward the
public copies of its neighbors. The public copies converge to the models, so any compressor works if
the gossip step is small enough.

    Koloskova, Stich, Jaggi. Decentralized Stochastic Optimization and Gossip Algorithms with
    Compressed Communication. ICML 2019. https://arxiv.org/abs/1902.00340
    Koloskova, Lin, Stich, Jaggi. Decentralized Deep Learning with Arbitrary Communication
    Compression. ICLR 2020. https://arxiv.org/abs/1907.09356

Paper symbol -> name here: gamma -> gossip_step, Q -> compressor, w_ij -> graph,
x-hat -> public_copy, eta -> lr.

`order="mix_first"` is Algorithm 1 of the second paper, and `order="compress_first"` is the
algorithm of the first paper.

Differences from the papers:

- A round may have more than one local step (`period`). The papers take one step.
- An unbiased compressor is scaled by 1 / (1 + omega), where omega is its relative variance, to make
  it contractive. The authors' code does the same.
"""

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import ScaledSign
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import as_graph
from fedlocal.slots.mixing.gossip import (
    ChocoStep,
    CompressedGossip,
    GossipStep,
    Order,
    build_gossip_compressor,
    resolve_gossip_step_size,
)
from fedlocal.slots.mixing.graph import GraphLike
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy

DEFAULT_COMPRESSOR = ScaledSign()


def choco_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 1,
    graph: GraphLike = "ring",
    gossip_step: GossipStep = 0.5,
    compressor: Compressor = DEFAULT_COMPRESSOR,
    order: Order = "mix_first",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return CHOCO-SGD, decentralized SGD with compressed gossip.

    Each client keeps a public copy of its model, which its neighbors also hold, and updates that
    copy by sending compressed differences.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them. The papers take one step.
        graph: Communication graph of the clients: a name such as "ring", "torus" or "complete", a
            mixing matrix or the path of its file, a networkx graph, or a `Graph`. It must be
            undirected and the same in every round.
        gossip_step: Consensus step size, in (0, 1]: how far a model moves toward the mean of its
            neighbors' public copies. "theory" uses the bound of Koloskova et al. (2019).
        compressor: Compressor of the messages to the neighbors, without error feedback. The default
            is scaled sign compression.
        order: "mix_first" compresses the models from before the local steps, so that communication
            may overlap with these steps. "compress_first" compresses the models after the local
            steps, and gossips immediately.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    step = resolve_gossip_step_size(gossip_step, ChocoStep, compressor)
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(period),
        uplink=build_gossip_compressor(compressor),
        mixing=CompressedGossip(as_graph(graph), step, order),
    )
