"""The slot of the server optimizer, and the optimizers that several strategies share.

Others are in their strategy's file.
"""

from abc import abstractmethod
from annotationlib import Format, get_annotations
from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple, cast

import torch
from torch import Tensor

from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.component import Component, Guarantee, Round
from fedlocal.slots.inner.base import Rate
from fedlocal.slots.inner.sgd import check_momentum, check_nesterov
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree

# The type of a field of a named tuple that accumulates the updates of whole rounds.
RoundMomentum = Annotated[Tensor, "momentum of whole rounds"]


@dataclass(frozen=True)
class OuterOptimiser(Component):
    """Base class of server optimizers, which update the global model from a pseudo-gradient.

    The pseudo-gradient is the global model before the round minus the aggregated model after it.
    """

    @property
    def requires(self) -> frozenset[Guarantee]:
        """`AVERAGING_SERVER`, since the server computes the pseudo-gradient."""
        return frozenset({Guarantee.AVERAGING_SERVER})

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """`PLAIN_MEAN`; an optimizer that sets the global model to the mean overrides this."""
        return frozenset({Guarantee.PLAIN_MEAN})

    def init(self, anchor: Tensor) -> Tree:
        """Return the state before the first round; `anchor` holds the global models, [A, P]."""
        return ()

    @abstractmethod
    def step(self, pseudo_grad: Tensor, state: Tree, info: Round) -> tuple[Tensor, Tree]:
        """Return the update to add to the global models, [A, P], and the next state."""


class OuterState(NamedTuple):
    """The momentum state of the server optimizer `OuterSGD`.

    Attributes:
        velocity: Exponentially decayed sum of the pseudo-gradients (negated aggregated updates),
            [A, P], for A server-side models (usually 1) of P parameters.
    """

    velocity: RoundMomentum


@dataclass(frozen=True)
class OuterSGD(OuterOptimiser, Elementwise):
    """Server optimizer: SGD with optional momentum. The defaults give plain model averaging.

    The pseudo-gradient d is the global model minus the aggregate of the clients' models. Each round
    sets v <- momentum v + d, and the global model moves by -lr v; with `nesterov` it moves by -lr
    (d + momentum v).

    Attributes:
        lr: Server learning rate.
        momentum: Server momentum coefficient, in [0, 1).
        nesterov: Whether to use Nesterov momentum instead of heavy-ball momentum.
    """

    lr: float = 1.0
    momentum: float = 0.0
    nesterov: bool = False

    def __post_init__(self) -> None:
        check_momentum("outer momentum", self.momentum)
        check_nesterov("outer momentum", self.momentum, self.nesterov)
        check_number("outer lr", self.lr, "; 1.0 takes the mean", above=0)

    @property
    def plain(self) -> bool:
        """Return whether the global model becomes exactly the mean of the clients' models."""
        return self.lr == 1 and self.momentum == 0

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Nothing if the step gives the plain mean, else `AVERAGING_SERVER`."""
        return frozenset() if self.plain else super().requires

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """`PLAIN_MEAN`, unless lr is 1 and momentum is 0."""
        return frozenset() if self.plain else super().breaks

    def init(self, anchor: Tensor) -> OuterState:
        return OuterState(torch.zeros_like(anchor))

    def step(
        self, pseudo_grad: Tensor, state: OuterState, info: Round
    ) -> tuple[Tensor, OuterState]:
        velocity = self.momentum * state.velocity + pseudo_grad
        direction = pseudo_grad + self.momentum * velocity if self.nesterov else velocity
        return -self.lr * direction, OuterState(velocity)


class SlowState(NamedTuple):
    """The momentum state of the server optimizer `SlowMomentum` (SlowMo).

    Attributes:
        slow: u_t, the server's momentum, [A, P], for A server-side models (usually 1) of P
            parameters. It accumulates updates divided by the local learning rate, so a change of
            that learning rate does not rescale it.
    """

    slow: RoundMomentum


@dataclass(frozen=True)
class SlowMomentum(OuterOptimiser, Elementwise):
    """SlowMo's server optimizer, which applies momentum to the averaged update of each round.

    The step is u <- beta u + (x - y) / gamma, then x <- x - alpha gamma u. Here x is the global
    model, y the mean of the clients' trained models, u the momentum, and gamma the local learning
    rate.

    Reference: Wang, Tantia, Ballas, Rabbat. SlowMo. 2020. https://arxiv.org/abs/1910.00643

    Attributes:
        slow_lr: alpha, the server learning rate; the paper uses 1.
        slow_momentum: beta, the server momentum coefficient, in [0, 1).
    """

    slow_lr: float = 1.0
    slow_momentum: float = 0.5

    def __post_init__(self) -> None:
        check_momentum("slow_momentum", self.slow_momentum)
        check_number("slow_lr", self.slow_lr, "; the paper uses 1", above=0)

    def init(self, anchor: Tensor) -> SlowState:
        return SlowState(torch.zeros_like(anchor))

    def step(self, pseudo_grad: Tensor, state: SlowState, info: Round) -> tuple[Tensor, SlowState]:
        # At learning rate 0 no client has moved.
        direction = torch.where(info.lr > 0, pseudo_grad / info.lr, 0.0)
        slow = self.slow_momentum * state.slow + direction
        return -self.slow_lr * info.lr * slow, SlowState(slow)


def scale_momentum(state: Tree, factor: float) -> Tree:
    """Return a state with each `RoundMomentum` in its nested tuples multiplied by a factor."""
    if not isinstance(state, tuple):
        return state
    fields = cast(Any, state)
    parts = [scale_momentum(part, factor) for part in fields]
    if not hasattr(fields, "_fields"):
        return tuple(parts)
    types = get_annotations(fields.__class__, format=Format.FORWARDREF)
    named = zip(fields._fields, parts, strict=True)
    return fields.__class__(
        *(factor * one if types.get(name) == RoundMomentum else one for name, one in named)
    )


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
