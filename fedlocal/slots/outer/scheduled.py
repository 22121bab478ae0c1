"""Server SGD with a learning rate schedule."""

from dataclasses import dataclass

from torch import Tensor

from fedlocal.slots.guarantees import Round
from fedlocal.slots.inner.base import Rate
from fedlocal.slots.outer.base import OuterOptimiser, OuterSGD
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class Scheduled(OuterOptimiser):
    """Scales a server optimizer's update by a learning-rate schedule, with one step per round."""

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
    """Return `OuterSGD` with a constant learning rate or a learning-rate schedule."""
    if isinstance(lr, Rate):
        return Scheduled(OuterSGD(1.0, momentum, nesterov), lr)
    return OuterSGD(lr, momentum, nesterov)
