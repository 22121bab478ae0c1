"""SlowMo over SGP: push-sum gossip after every step, and a periodic slow momentum step.

A round is one local step. Every `period` rounds, the clients compute the exact mean of their models
and take SlowMo's outer momentum step. In between, gossip keeps the models close together.

    Wang, Tantia, Ballas, Rabbat. SlowMo. 2020. https://arxiv.org/abs/1910.00643

Paper symbol -> name here: tau -> period, alpha -> slow_lr, beta -> slow_momentum, gamma_t -> lr,
x_(t,0) -> start.

Differences from the paper:

- The exact mean is the mean of the push-sum numerators, and afterward all push-sum weights are 1.
- Gossip does not change that mean, so the last step of a period skips gossip. That round counts one
  upload and one broadcast for each client.
- If the learning rate changes within a period, gamma_t is its mean over the period.
- The peers change at every step. In FairScale, they change only at steps with gossip.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal, NamedTuple, Self

import torch
from torch import Tensor

from fedlocal.slots import Rate, Round
from fedlocal.slots.inner.sgd import Momentum
from fedlocal.slots.mixing import as_graph
from fedlocal.slots.mixing.graph import GraphLike
from fedlocal.slots.mixing.on_graph import OnGraph
from fedlocal.slots.outer import OuterOptimiser, SlowMomentum
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.trees import ParamSpec, Tree

from .sgp import PushSum, PushSumState, sgp

if TYPE_CHECKING:
    from fedlocal.slots.mixing.topology import Links


class AveragedPushSumState(NamedTuple):
    """State of `AveragedPushSum` during a period, the rounds between two exact averages.

    Attributes:
        gossip: State of push-sum.
        start: The clients' common model at the start of the period, [1, P].
        step_sum: Sum of the learning rates in the period so far, [].
        outer: State of the outer optimizer.
    """

    gossip: PushSumState
    start: Tensor
    step_sum: Tensor
    outer: Tree


@dataclass(frozen=True)
class AveragedPushSum(OnGraph):
    """Push-sum gossip with a periodic exact average and outer optimizer step.

    Every `period` rounds, the optimizer `outer` steps along the change of the clients' mean model.
    """

    period: int
    outer: OuterOptimiser

    def __post_init__(self) -> None:
        """Raise ValueError unless the period is a whole number >= 1."""
        check_integer("period", self.period, 1)

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, outer=self.outer.bind(spec))

    def links(self, round_index: int, num_clients: int) -> Links | None:
        return super().links(round_index, num_clients) if (round_index + 1) % self.period else None

    def init(self, x: Tensor, num_clients: int) -> AveragedPushSumState:
        gossip = PushSum(self.graph).init(x, num_clients)
        return AveragedPushSumState(gossip, x[None], x.new_zeros(()), self.outer.init(x[None]))

    def move(
        self, state: AveragedPushSumState, models: Tensor, changes: Tensor, info: Round
    ) -> tuple[Tensor, AveragedPushSumState]:
        step_sum = state.step_sum + info.lr
        count = len(models)
        if (info.round_index + 1) % self.period:
            everyone = torch.arange(count, device=models.device)
            move, gossip = PushSum(self.graph).mix(state.gossip, models, changes, everyone, info)
            return move, state._replace(gossip=gossip, step_sum=step_sum)
        pseudo_grad = (state.start - state.gossip.numerators - changes).mean(0, keepdim=True)
        period_info = info._replace(
            round_index=info.round_index // self.period, lr=step_sum / self.period
        )
        move, outer = self.outer.step(pseudo_grad, state.outer, period_info)
        start = state.start + move
        gossip = PushSumState(start.repeat(count, 1), start.new_ones(count))
        return start - models, AveragedPushSumState(
            gossip, start, torch.zeros_like(step_sum), outer
        )


class RestartedMomentumState(NamedTuple):
    """State of the client optimizer `RestartedMomentum`.

    Attributes:
        velocity: The momentum buffer v, [P].
        rounds: Number of rounds since the buffer was reset to zero, [].
    """

    velocity: Tensor
    rounds: Tensor


@dataclass(frozen=True)
class RestartedMomentum(Momentum):
    """SGD with a momentum buffer that is reset to zero every `period` rounds."""

    period: int = 1

    def init(self, x: Tensor) -> Tree:
        return RestartedMomentumState(torch.zeros_like(x), x.new_zeros(()))

    def begin(self, state: RestartedMomentumState, control: Tree) -> RestartedMomentumState:
        velocity = torch.where(state.rounds > 0, state.velocity, 0.0)
        return RestartedMomentumState(velocity, (state.rounds + 1) % self.period)

    def step(self, x: Tensor, direction: Tensor, state: Tree, lr: Tensor) -> tuple[Tensor, Tree]:
        x, momentum_state = super().step(x, direction, state, lr)
        return x, state._replace(velocity=momentum_state.velocity)


def slowmo_sgp(
    lr: float | Rate = 0.1,
    period: int = 20,
    graph: GraphLike = "one_peer_exponential",
    slow_lr: float = 1.0,
    slow_momentum: float = 0.5,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    buffers: Literal["reset", "keep"] = "reset",
) -> Strategy:
    """Build SlowMo over SGP: push-sum gossip after every step, with periodic slow momentum steps.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of steps between two exact averages, each of which is followed by a slow
            momentum step. A round is one step.
        graph: Communication graph, which may be directed: a name such as `"ring"`, a mixing matrix,
            the path of a matrix file, a networkx graph or a `Graph`. Each column of its matrix must
            sum to 1, and the diagonal must be positive.
        slow_lr: Learning rate of the slow (outer) momentum step, > 0. The usual value is 1.
        slow_momentum: Momentum of the slow (outer) step, in [0, 1).
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        buffers: `"reset"` sets the clients' momentum buffers to zero at the start of each period,
            and `"keep"` keeps them.
    """
    if buffers not in ("reset", "keep"):
        raise ValueError(f"buffers must be reset or keep, got {buffers!r}")
    graph = as_graph(graph)
    base = sgp(lr, 1, graph, momentum, nesterov, weight_decay)
    if momentum and buffers == "reset":
        inner = RestartedMomentum(lr, "keep", weight_decay, momentum, nesterov, period)
        base = replace(base, inner=inner)
    slow = SlowMomentum(slow_lr, slow_momentum)
    return replace(base, mixing=AveragedPushSum(graph, period, slow))
