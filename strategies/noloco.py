"""NoLoCo: DiLoCo without a server, in which clients synchronize in random pairs.

In each round every client is paired with one other client at random. A client's outer momentum
accumulates the mean update of the pair, plus a pull toward the pair's mean model. The pull keeps
all models close together. The mean of all clients' models is evaluated.

    Kolehmainen, Blagoev, Donaghy, Ersoy, Nies. NoLoCo: No-all-reduce Low Communication Training
    Method for Large Models. 2025. https://arxiv.org/abs/2506.10911

Paper symbol -> name here: phi_i -> row i of `anchor`, Delta_i -> changes, delta_i -> velocity,
alpha -> outer_momentum, beta -> outer_lr, gamma -> pull.

Differences from the paper:

- There is no pipeline parallelism, and therefore no random routing between pipeline stages.
- A message is counted as one vector, beta Delta + gamma phi, which is all that the partner needs.
- With an odd number of clients, one client in each round takes its outer step alone.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Period, Rate, Round
from fedlocal.slots.compress import Identity, Triggered
from fedlocal.slots.inner.adamw import DecayedParameters
from fedlocal.slots.inner.sgd import check_momentum, reject_unsupported_options
from fedlocal.slots.mixing import RandomPairs, check_graph
from fedlocal.slots.mixing.base import LocalRound
from fedlocal.slots.mixing.graph import build_adjacency, compute_gossip_update
from fedlocal.slots.mixing.on_graph import (
    NodeMemory,
    OnClients,
    OnGraph,
    PerClient,
    maybe_move_gossip_to_clients,
)
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.outer.base import OuterState
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree

from .diloco import diloco


@dataclass(frozen=True)
class GossipMomentum(OnGraph):
    """NoLoCo's gossip rule: each client takes a momentum step on its own and its peer's update.

    delta <- momentum delta + lr W Delta - pull (phi - W phi), then phi <- phi + delta.
    phi holds the clients' models, Delta their updates, and delta their momentum buffers. W is the
    mixing matrix.

    Attributes:
        lr: Learning rate of the outer step.
        momentum: Momentum of the outer step, in [0, 1).
        pull: Weight of the term that moves a model toward the gossip average W phi.
    """

    lr: float
    momentum: float
    pull: float

    def __post_init__(self) -> None:
        """Raise ValueError for a value outside its range."""
        check_number("outer_lr", self.lr, above=0)
        check_momentum("outer_momentum", self.momentum)
        check_number("pull", self.pull, "; without it the models drift apart", above=0)

    def init(self, x: Tensor, num_clients: int) -> OuterState:
        check_graph(self.graph, num_clients)
        return OuterState(x.new_zeros(num_clients, len(x)))

    def move(
        self, state: OuterState, models: Tensor, changes: Tensor, info: Round
    ) -> tuple[Tensor, OuterState]:
        scaled_updates = self.lr * changes
        gossip_term = compute_gossip_update(
            self.graph, info.round_index, scaled_updates + self.pull * models
        )
        velocity = self.momentum * state.velocity + scaled_updates + gossip_term
        return velocity, OuterState(velocity)


@dataclass(frozen=True)
class MomentumOnClients(OnClients):
    """NoLoCo (DiLoCo in random pairs) in which each client takes its own outer momentum step.

    This implements `on_clients=True`. Each client uploads one vector, a weighted sum of its update
    and its model. The server returns the pair's mean vector minus the client's vector, which the
    client adds to its momentum. A flag tells a client without a partner to send nothing.

    Attributes:
        rule: The equivalent server-side rule, which holds the hyperparameters.
    """

    rule: GossipMomentum

    def build_uplink(self) -> Compressor:
        # A vector of zeros is not sent.
        return Triggered(Identity(), threshold=0.0)

    def init(self, x: Tensor, num_clients: int) -> Tree:
        check_graph(self.graph, num_clients)
        return ()

    def memory(self, x: Tensor) -> NodeMemory:
        return NodeMemory(x, torch.zeros_like(x))

    def compute_controls(self, state: Tree, anchor: Tensor, round_index: int) -> PerClient:
        has_partner = build_adjacency(self.graph, round_index, len(anchor)).sum(1) > 0
        return PerClient(torch.as_tensor(has_partner).to(anchor).unsqueeze(1))

    def compute_message(self, memory: NodeMemory, local: LocalRound) -> tuple[Tensor, NodeMemory]:
        scaled_update = self.rule.lr * (local.trained - local.start)
        velocity = self.rule.momentum * (memory.state + local.incoming) + scaled_update
        message = local.control.value * (scaled_update + self.rule.pull * local.start)
        return message, NodeMemory(local.start + velocity, velocity)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        messages = received[clients.argsort()]
        return compute_gossip_update(self.graph, info.round_index, messages) - anchor, state


def noloco(
    lr: float | Rate = 1e-3,
    period: int | Period = 50,
    outer_lr: float = 0.7,
    outer_momentum: float = 0.5,
    pull: float = 0.7,
    seed: int = 0,
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: DecayedParameters = "all",
    on_clients: bool = False,
) -> Strategy:
    """Build NoLoCo: DiLoCo without a server, in which clients synchronize in random pairs.

    Args:
        lr: Learning rate of the clients' AdamW, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        outer_lr: Learning rate of the outer step, which multiplies the pair's mean update.
        outer_momentum: Momentum of each client's outer step, in [0, 1).
        pull: Strength, > 0, of the pull toward the pair's mean model, as a fraction of the distance
            to that model.
        seed: Seed of the random pairing.
        weight_decay: Decoupled weight decay of the clients' AdamW.
        betas: Decay rates of AdamW's first and second moments, each in [0, 1).
        momentum: Must be 0. The inner momentum is the first of `betas`, and the outer momentum is
            `outer_momentum`.
        nesterov: Must be False: the clients use AdamW.
        decayed: Parameters that weight decay applies to: `"all"`, or `"matrices"`, which excludes
            biases and normalization gains.
        on_clients: Whether the clients compute their gossip messages, so that a deployment uploads
            only the bytes that the run reports. Otherwise the clients upload whole updates, from
            which the server simulates the gossip.
    """
    reason = (
        "AdamW's momentum is the first of betas, the outer momentum is outer_momentum. Set one of"
        " these"
    )
    reject_unsupported_options("noloco", reason, momentum=momentum, nesterov=nesterov)
    base = diloco(lr, period, weight_decay=weight_decay, betas=betas, decayed=decayed)
    mixing = GossipMomentum(RandomPairs(seed), outer_lr, outer_momentum, pull)
    strategy = replace(base, mixing=mixing, outer=OuterSGD())
    return maybe_move_gossip_to_clients(strategy, MomentumOnClients, on_clients)
