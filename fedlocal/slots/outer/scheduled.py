"""Server SGD with a learning rate schedule."""

from dataclasses import dataclass

from torch import Tensor

from fedlocal.slots.guarantees import Round
from fedlocal.slots.inner.base import Rate
from fedlocal.slots.outer.base import OuterOptimiser, OuterSGD
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class Scheduled(OuterOptimiser):
    """A server optimizer wrapper that multiplies each update by a scheduled learning rate.

    Attributes:
        outer: The wrapped server optimizer.
        rate: The learning rate schedule, which advances by one step per round.
    """

    outer: OuterOptimiser
    rate: Rate

    def init(self, anchor: Tensor) -> Tree:
        return self.outer.init(anchor)

    def step(self, pseudo_grad: Tensor, state: Tree, info: Round) -> tuple[Tensor, Tree]:
        move, state = self.outer.step(pseudo_grad, state, info)
        return float(self.rate.at(info.round_index, info.round_index, 1)[0]) * move, state


def build_outer_sgd(
    lr: float | Rate, momentum: float = 0.0, nesterov: bool = False
) -> OuterOptimiser:
    """Return an SGD server optimizer; `lr` is a constant learning rate or a per-round schedule."""
    if isinstance(lr, Rate):
        return Scheduled(OuterSGD(1.0, momentum, nesterov), lr)
    return OuterSGD(lr, momentum, nesterov)
