"""K-GT: decentralized gradient tracking with local steps, on any communication graph.

Every client adds a correction to its gradients. After a round, the correction changes by the
difference between the mean update direction of the client's neighbors and the client's own update
direction. The corrections sum to zero. With full-batch gradients, the method reaches the minimum at
a constant learning rate, however heterogeneous the clients' data are.

    Liu, Lin, Koloskova, Stich. Decentralized Gradient Tracking with Local Steps. 2025.
    https://arxiv.org/abs/2301.01313

Paper symbol -> name here: K -> period, eta_c -> lr, eta_s -> server_lr, c_i -> control, z_i ->
reports, W -> graph.

A message carries two vectors: the model and z_i.

Differences from the paper:

- The corrections start at 0. The paper's theorem initializes each correction to the mean of all
  clients' first gradients minus the client's own first gradient, which needs a global average.
- With momentum, K eta_c is the sum of the effective learning rates, and the momentum buffers are
  reset in every round, as in `vrl_sgd`.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.slots import Correction, Guarantee, Period, Rate, Round, View
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Cooperative, Graph, as_graph
from fedlocal.slots.mixing.gossip import AuxiliaryModels
from fedlocal.slots.mixing.graph import GraphLike, compute_gossip_update
from fedlocal.slots.mixing.on_graph import PerClient
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class GradientTracking(Correction):
    """A gradient correction that tracks the mean update direction of a client's neighbors.

    Client i adds c_i to every gradient. After a round, c_i <- c_i + sum_j w_ij z_j - z_i, where z_i
    is the client's mean step direction, and w_ij are the weights of the mixing matrix.
    """

    graph: Graph

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require every client in every round, and updates that reveal the mean step direction."""
        rounds = {Guarantee.FULL_PARTICIPATION, Guarantee.BARRIER, Guarantee.HONEST_REPORTS}
        steps = {Guarantee.LINEAR_STEPS, Guarantee.FRESH_BUFFERS, Guarantee.EQUAL_STEPS}
        return frozenset(rounds | steps)

    def control(self, x: Tensor) -> PerClient:
        return PerClient(torch.zeros_like(x))

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        return grad + view.control.value

    def end(
        self, state: Tree, start: Tensor, public_copy: Tensor, step_sum: Tensor, control: Tree
    ) -> tuple[Tree, Tensor]:
        # Steps at learning rate 0 reveal no gradient.
        return state, torch.where(step_sum > 0, (start - public_copy) / step_sum, 0.0)

    def combine(
        self, control: PerClient, reports: Tensor, received: Tensor, info: Round
    ) -> PerClient:
        return PerClient(
            control.value + compute_gossip_update(self.graph, info.round_index, reports)
        )


@dataclass(frozen=True)
class ScaledGossip(Cooperative):
    """Gossip averaging in which the clients' updates are scaled by a server learning rate.

    X <- W (X + lr updates), where X holds the clients' models, and W is the mixing matrix.
    """

    lr: float = 1.0

    def __post_init__(self) -> None:
        """Raise ValueError unless lr is positive."""
        super().__post_init__()
        check_number("server_lr", self.lr, "; 1 mixes the models as they are", above=0)

    def mix(
        self, state: AuxiliaryModels, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, AuxiliaryModels]:
        return super().mix(state, anchor, self.lr * received, clients, info)


def k_gt(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    graph: GraphLike = "ring",
    server_lr: float = 1.0,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build K-GT: decentralized gradient tracking with local steps.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        graph: Communication graph: a name such as `"ring"`, a mixing matrix, the path of a matrix
            file, a networkx graph or a `Graph`.
        server_lr: Factor, > 0, that scales a client's update before the gossip averaging (eta_s in
            the paper). 1 averages the models as they are.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    graph = as_graph(graph)
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period),
        correction=GradientTracking(graph),
        mixing=ScaledGossip(graph, lr=server_lr),
    )
