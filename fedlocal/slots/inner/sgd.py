"""SGD with momentum, and its variant with layer-wise learning rates, LARS.

Momentum is PyTorch's: v <- momentum v + g, x <- x - lr v; Nesterov steps along g + momentum v.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.capabilities import MatchesTorchOptimizer
from fedlocal.slots.component import Guarantee
from fedlocal.slots.inner.base import (
    BROKEN_BY_BUFFERS,
    SGD,
    Buffered,
    Buffers,
    Rate,
    add_weight_decay,
    check_weight_decay,
    descend,
)
from fedlocal.utils.checks import check_number
from fedlocal.utils.run_warnings import warn
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import ParamSpec, Tree


class MomentumState(NamedTuple):
    """State of `Momentum`.

    Attributes:
        velocity: v, the decayed sum of the gradients, [P].
    """

    velocity: Tensor


@dataclass(frozen=True)
class Momentum(SGD, MatchesTorchOptimizer):
    """SGD with heavy-ball or Nesterov momentum.

    Attributes:
        lr: Learning rate, or a learning-rate schedule.
        buffers: What happens to the optimizer state between rounds: "keep" leaves the state on the
            client, "reset" sets it to zero, and "average" sends and averages it with the model.
        weight_decay: Coefficient of the L2 penalty; weight_decay x is added to the gradient.
        momentum: Momentum coefficient, in [0, 1).
        nesterov: Whether to use Nesterov momentum instead of heavy-ball momentum.
    """

    momentum: float = 0.9
    nesterov: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        check_momentum("momentum", self.momentum)

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """The guarantees that the `buffers` setting breaks; steps remain linear."""
        return BROKEN_BY_BUFFERS[self.buffers]

    def effective(self, rates: Tensor) -> Tensor:
        # The velocity of a constant direction of 1 after h steps is 1 + b + ... + b^(h - 1).
        step_indices = torch.arange(len(rates), dtype=rates.dtype, device=rates.device)
        velocity = torch.cumsum(self.momentum**step_indices, 0)
        return rates * (1 + self.momentum * velocity if self.nesterov else velocity)

    def init(self, x: Tensor) -> MomentumState:
        return MomentumState(torch.zeros_like(x))

    def step(
        self, x: Tensor, direction: Tensor, state: MomentumState, lr: Tensor
    ) -> tuple[Tensor, MomentumState]:
        grad = add_weight_decay(direction, x, self.weight_decay)
        velocity = torch.add(grad, state.velocity, alpha=self.momentum)
        update = torch.add(grad, velocity, alpha=self.momentum) if self.nesterov else velocity
        return descend(x, update, lr), MomentumState(velocity)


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


def sgd(
    lr: float | Rate,
    buffers: Buffers = "keep",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Buffered:
    """Return SGD with these options: `SGD` without momentum, else `Momentum`.

    `Momentum(momentum=0)` takes the same steps, but a third more time per round and one more vector
    per client.

    Args:
        lr: Learning rate, a number or a schedule.
        buffers: What happens to the momentum between rounds: "keep" leaves it on the client,
            "reset" sets it to zero, and "average" averages it with the model.
        momentum: Momentum factor, in [0, 1).
        nesterov: Whether to use Nesterov momentum.
        weight_decay: Factor of the L2 term that is added to every gradient.
    """
    check_momentum("momentum", momentum)
    check_nesterov("momentum of local steps", momentum, nesterov)
    if momentum == 0:
        return SGD(lr, buffers, weight_decay)
    return Momentum(lr, buffers, weight_decay, momentum, nesterov)


def reject_unsupported_options(method: str, reason: str, **options: float) -> None:
    """Raise ValueError, with the reason, if an option is set that the strategy does not take.

    Each of the `options` must be 0 or False.
    """
    for name, value in options.items():
        if value:
            raise ValueError(f"{method} takes no {name}, got {value}: {reason}")


def check_momentum(name: str, value: float) -> None:
    """Raise ValueError unless 0 <= value < 1."""
    check_number(name, value)
    if not 0 <= value < 1:
        raise ValueError(f"{name} must be in [0, 1), got {value}")


def check_nesterov(name: str, momentum: float, nesterov: object) -> None:
    """Raise ValueError unless nesterov is a bool; warn if it is set with a momentum of 0.

    `name` is what the warning calls the momentum setting.
    """
    if not isinstance(nesterov, bool):
        raise ValueError(f"nesterov must be True or False, got {nesterov!r}")
    if nesterov and momentum == 0:
        warn(
            f"nesterov=True changes nothing, as the {name} is 0; give a momentum, for example 0.9,"
            " or leave nesterov out",
            stacklevel=4,
        )
