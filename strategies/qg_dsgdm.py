"""QG-DSGDm: decentralized SGD with quasi-global momentum.

On non-IID data, a momentum of a client's own gradients drives the client away from the other
clients. Quasi-global momentum instead accumulates the changes of the client's model, which include
the gossip averaging. This momentum approximates the global direction without extra communication.

    Lin, Karimireddy, Stich, Jaggi. Quasi-Global Momentum: Accelerating Decentralized Deep Learning
    on Heterogeneous Data. ICML 2021. https://arxiv.org/abs/2102.04761

Paper symbol -> name here: eta -> lr, beta and mu -> momentum, m-hat -> velocity, W -> graph.
Setting `nesterov` gives QG-DSGDm-N.

Differences from the paper:

- mu always equals beta, as in the paper's experiments.
- Personalized parameters are updated without momentum.
"""

from dataclasses import dataclass

from torch import Tensor

from fedlocal.slots import Rate, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.inner.sgd import check_momentum, check_nesterov
from fedlocal.slots.mixing import as_graph, check_graph
from fedlocal.slots.mixing.graph import GraphLike, compute_gossip_update
from fedlocal.slots.mixing.on_graph import OnGraph, infer_gradient_from_update
from fedlocal.slots.outer.base import OuterState
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


@dataclass(frozen=True)
class QuasiGlobalMomentum(OnGraph):
    """Gossip SGD with a momentum buffer that accumulates the changes of each client's model.

    x' = W (x - lr (g + momentum m)), then m <- momentum m + (1 - momentum) (x - x') / lr.
    x and x' are the models before and after the round, g the gradients, and m the momentum buffers.
    W is the mixing matrix.
    """

    momentum: float
    nesterov: bool

    def __post_init__(self) -> None:
        """Raise ValueError for a momentum outside [0, 1)."""
        check_momentum("momentum", self.momentum)
        check_nesterov("momentum", self.momentum, self.nesterov)

    def init(self, x: Tensor, num_clients: int) -> OuterState:
        check_graph(self.graph, num_clients)
        return OuterState(x.new_zeros(num_clients, len(x)))

    def move(
        self, state: OuterState, models: Tensor, changes: Tensor, info: Round
    ) -> tuple[Tensor, OuterState]:
        beta = self.momentum
        steps = changes - info.lr * beta * state.velocity
        if self.nesterov:
            steps = changes + beta * steps
        move = steps + compute_gossip_update(self.graph, info.round_index, models + steps)
        velocity = beta * state.velocity + (1 - beta) * infer_gradient_from_update(move, info.lr)
        return move, OuterState(velocity)


def qg_dsgdm(
    lr: float | Rate = 0.1,
    graph: GraphLike = "ring",
    momentum: float = 0.9,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build QG-DSGDm: decentralized SGD with quasi-global momentum and one step per round.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        graph: Communication graph: a name such as `"ring"`, a mixing matrix, the path of a matrix
            file, a networkx graph or a `Graph`.
        momentum: Quasi-global momentum, in [0, 1), which accumulates the changes of a client's
            model instead of its gradients. 0 gives `d_psgd`.
        nesterov: Whether to use the Nesterov variant, QG-DSGDm-N.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, weight_decay=weight_decay),
        period=period_of(1),
        mixing=QuasiGlobalMomentum(as_graph(graph), momentum, nesterov),
    )
