"""LARS: layer-wise adaptive learning rates, in proportion to the norm of each layer."""

from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from fedlocal.slots.inner.base import Buffered, check_weight_decay
from fedlocal.slots.inner.sgd import MomentumState, check_momentum
from fedlocal.utils.checks import check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import ParamSpec, Tree


@dataclass(frozen=True)
class LARS(Buffered):
    """Layer-wise adaptive rate scaling (LARS): momentum SGD with a step scaled for each layer.

    A layer with weights w and gradient g has the ratio trust |w| / (|g| + weight_decay |w| + eps),
    or 1 if |w| or |g| is 0. Then v <- momentum v + ratio (g + weight_decay w), and w <- w - lr v.
    The paper has lr inside v, which is the same until lr changes.

    Reference: You, Gitman, Ginsburg. Large Batch Training of Convolutional Networks. 2017.
    https://arxiv.org/abs/1708.03888

    Attributes:
        lr: Learning rate, or a learning-rate schedule.
        buffers: What happens to the optimizer state between rounds: "keep" leaves the state on the
            client, "reset" sets it to zero, and "average" sends and averages it with the model.
        trust: Trust coefficient, the paper's eta.
        momentum: Momentum coefficient.
        weight_decay: Coefficient of the L2 penalty.
        eps: Term that is added to the ratio's denominator for numerical stability.
        sizes: Number of scalars of each layer; set by `bind`.
    """

    trust: float = 0.001
    momentum: float = 0.9
    weight_decay: float = 0.0
    eps: float = 1e-8
    sizes: tuple[int, ...] = ()
    batched_fields: ClassVar[tuple[str, ...]] = ("lr", "trust", "momentum", "weight_decay", "eps")

    def __post_init__(self) -> None:
        """Raise ValueError for a value outside its range."""
        super().__post_init__()
        check_momentum("momentum", self.momentum)
        check_weight_decay(self.weight_decay)
        check_number("trust", self.trust, "; for example trust=0.001", above=0)
        check_number("eps", self.eps, least=0)

    def bind(self, spec: ParamSpec) -> LARS:
        return replace(self, sizes=spec.sizes)

    def init(self, x: Tensor) -> MomentumState:
        return MomentumState(torch.zeros_like(x))

    def step(
        self, x: Tensor, direction: Tensor, state: MomentumState, lr: Tensor
    ) -> tuple[Tensor, Tree]:
        sizes = list(self.sizes)
        layers = zip(torch.split(x, sizes), torch.split(direction, sizes), strict=True)
        scaled = torch.cat([self._scale_gradient(w, g) for w, g in layers])
        velocity = self.momentum * state.velocity + scaled
        return x - lr * velocity, MomentumState(velocity)

    def _scale_gradient(self, w: Tensor, g: Tensor) -> Tensor:
        """Return a layer's gradient plus weight decay, scaled by the layer's trust ratio."""
        weight_norm = l2_norm(w)
        grad_norm = l2_norm(g)
        ratio = self.trust * weight_norm / (grad_norm + self.weight_decay * weight_norm + self.eps)
        # A mask and not a branch, since under vmap there is one pair of norms per client.
        return torch.where(weight_norm * grad_norm > 0, ratio, 1.0) * (g + self.weight_decay * w)
