"""Eager DiLoCo: overlap the communication of each round with the next round's local steps.

No client waits for the mean update, which is communicated during the next round. A client takes its
outer step along the mean update of the previous round, in which it has replaced its own
contribution with its current update. Each client therefore has its own model and its own outer
momentum. Evaluation uses the mean of the clients' models.

    Kale, Douillard, Donchev. Eager Updates For Overlapped Communication and Computation in DiLoCo.
    2025. https://arxiv.org/abs/2502.12996

Paper symbol -> name here: H -> period, M -> K (the number of clients), Delta_m -> -received,
theta_m -> a row of anchor (the model of one client).

With one client, the method is DiLoCo.

Differences from the paper:

- The whole model is communicated, instead of fragments.
- The server takes the outer step on behalf of each client. With a lossy uplink, the client's
  current update is therefore the decoded update.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import OuterOptimiser, Period, Rate, Round, Switches, Timing
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.inner.adamw import DecayedParameters
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import OwnModels, Weights
from fedlocal.slots.mixing.base import Weighted
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree

from .diloco import diloco


class EagerState(NamedTuple):
    """State of `EagerMean`: the delayed updates and the outer optimizers of all clients.

    Attributes:
        before: The clients' updates in the previous round, [K, P].
        outer: State of the clients' outer optimizers.
    """

    before: Tensor
    outer: Tree


@dataclass(frozen=True)
class EagerMean(Weighted, OwnModels, Elementwise):
    """An aggregation rule in which each client takes an outer step without waiting for the others.

    The optimizer `outer` steps along the mean of the client's current update and the other clients'
    updates from the previous round.
    """

    outer: OuterOptimiser
    switches: ClassVar[Switches] = Switches(waits=False)

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.repeat(num_clients, 1)

    def init(self, x: Tensor, num_clients: int) -> EagerState:
        anchor = self.anchor(x, num_clients)
        return EagerState(torch.zeros_like(anchor), self.outer.init(anchor))

    def mix(
        self, state: EagerState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, EagerState]:
        if self.weights != "uniform":
            # The plain mean of these is the weighted mean of the updates.
            received = len(anchor) * info.weights[:, None] * received
        updates = torch.zeros_like(anchor).index_copy(0, clients, received)
        stale_sums = state.before.sum(0) - state.before
        move, outer = self.outer.step(-(stale_sums + updates) / len(anchor), state.outer, info)
        return move, EagerState(updates, outer)


def eager_diloco(
    lr: float | Rate = 1e-3,
    period: int | Period = 30,
    outer_lr: float | Rate = 0.7,
    outer_momentum: float = 0.9,
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: DecayedParameters = "all",
    weights: Weights | None = None,
) -> Strategy:
    """Return DiLoCo with eager updates, which overlaps communication with computation.

    The clients use AdamW. The outer optimizer, SGD with Nesterov momentum, averages a client's
    current update with the other clients' updates of the previous round.

    Args:
        lr: Learning rate of the clients' AdamW. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        outer_lr: Learning rate of the outer optimizer. It may be a schedule, which advances by one
            step per round.
        outer_momentum: Nesterov momentum of the outer optimizer, in [0, 1).
        weight_decay: Decoupled weight decay of the clients' AdamW.
        betas: Decay rates of AdamW's first and second moment estimates, each in [0, 1).
        momentum: Must be 0. Set the first of `betas` or `outer_momentum` instead.
        nesterov: Must be False, because the clients do not use SGD.
        decayed: Parameters to which weight decay applies: "all", or "matrices" to exclude biases
            and the gains of normalization layers.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    reason = (
        "AdamW's momentum is the first of betas, the outer momentum is outer_momentum. Set one of"
        " these"
    )
    reject_unsupported_options("eager_diloco", reason, momentum=momentum, nesterov=nesterov)
    base = diloco(lr, period, outer_lr, outer_momentum, weight_decay, betas, decayed=decayed)
    mixing = EagerMean(base.outer, weights=weights)
    return replace(base, mixing=mixing, outer=OuterSGD(), timing=Timing.OVERLAPPED)
