"""Asynchronous DiLoCo: apply each update on arrival, and the outer momentum once per N updates.

Applying momentum on every arrival counts stale updates many times and diverges. The Delayed
Nesterov optimizer instead applies 1/N of each update immediately, and applies the momentum of the
mean update on every N-th arrival. Slow clients take fewer local steps (DyLU), so that all clients
finish at about the same time.

    Liu, Chhaparia, Douillard, Kale, Rusu, Shen, Szlam, Ranzato. Asynchronous Local-SGD Training for
    Language Modeling. 2024. https://arxiv.org/abs/2401.09135

Paper symbol -> name here: H -> period, N -> buffer_size, c -> activation, beta -> outer_momentum,
epsilon -> outer_lr, tau_grace -> grace.

If the clients are equally fast and N equals the number of clients K, the method is DiLoCo.

Differences from the paper:

- A client keeps its data and its AdamW state, whereas the paper samples a data shard for each job.
- The clients' speeds are the mean speeds of the simulated clock. They are not measured.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, OuterOptimiser, Period, Rate, Round, Timing
from fedlocal.slots.inner.adamw import DecayedParameters
from fedlocal.slots.inner.sgd import check_momentum, reject_unsupported_options
from fedlocal.slots.mixing import WeightedMean
from fedlocal.slots.period import BySpeed, Grace
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer, check_number

from .diloco import diloco


@dataclass(frozen=True)
class EachArrival(WeightedMean):
    """Asynchronous aggregation that passes each client update unscaled to the server optimizer."""

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require a lossless downlink: each client reads its own version of the global model."""
        return frozenset({Guarantee.LOSSLESS_DOWNLINK})

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Break `PLAIN_MEAN`: each update is passed on without averaging."""
        return frozenset({Guarantee.PLAIN_MEAN})


class DelayedNesterovState(NamedTuple):
    """State of the server optimizer `DelayedNesterov`.

    A pseudo-gradient is a negated model update from the clients. The shape [A, P] stands for A
    server models (usually one) of P parameters each.

    Attributes:
        velocity: The momentum buffer m, [A, P].
        total: Sum of the pseudo-gradients since m last changed, [A, P].
        summed: Number of pseudo-gradients in `total`, [].
    """

    velocity: Tensor
    total: Tensor
    summed: Tensor


@dataclass(frozen=True)
class DelayedNesterov(OuterOptimiser):
    """A server optimizer with Nesterov momentum whose buffer is updated only every N steps.

    Asynchronous DiLoCo takes one step per arriving update. For the negated update d and the
    momentum buffer m, the model moves by -lr (d / N + c * momentum * m), where c is `activation`.
    Every N-th step first sets m <- momentum * m + the mean of the last N values of d, and uses
    c = 1 - (N - 1) * activation.

    Attributes:
        lr: Learning rate of the server.
        momentum: Decay of the momentum buffer, in [0, 1).
        size: The interval N; None uses the number of clients.
        activation: Fraction of the momentum applied in each step between buffer updates, at most
            1 / N.
    """

    lr: float
    momentum: float
    size: int | None = None
    activation: float = 0.0

    def __post_init__(self) -> None:
        """Raise ValueError for a value outside its range."""
        check_number("outer_lr", self.lr, above=0)
        check_momentum("outer_momentum", self.momentum)
        check_number("activation", self.activation, least=0)
        if self.size is not None:
            check_integer("buffer_size", self.size, 1, "; null (None) takes K")

    def init(self, anchor: Tensor) -> DelayedNesterovState:
        summed = anchor.new_zeros((), dtype=torch.int64)
        return DelayedNesterovState(torch.zeros_like(anchor), torch.zeros_like(anchor), summed)

    def step(
        self, pseudo_grad: Tensor, state: DelayedNesterovState, info: Round
    ) -> tuple[Tensor, DelayedNesterovState]:
        return self.move(pseudo_grad, state, round(1 / info.fraction))

    def move(
        self, pseudo_grad: Tensor, state: DelayedNesterovState, senders: int = 1
    ) -> tuple[Tensor, DelayedNesterovState]:
        """Take one optimizer step; return the model update and the next optimizer state.

        Args:
            pseudo_grad: The negated update that has arrived.
            state: The optimizer state before the step.
            senders: Number of clients that send to this server, which is N if `size` is None.

        Raises:
            ValueError: `activation` exceeds 1 / N, so the shares of the momentum would add up to
                more than 1.
        """
        size = self.size or senders
        share = self.activation
        if share > 1 / size:
            raise ValueError(
                f"activation must be at most 1 / buffer_size = {1 / size:g}, got {share}; lower it"
            )
        state = DelayedNesterovState(state.velocity, state.total + pseudo_grad, state.summed + 1)
        if state.summed == size:
            velocity = self.momentum * state.velocity + state.total / size
            state = self.init(velocity)._replace(velocity=velocity)
            share = 1 - share * (size - 1)
        return -self.lr * (pseudo_grad / size + share * self.momentum * state.velocity), state


def async_diloco(
    lr: float | Rate = 1e-3,
    period: int | Period = 50,
    buffer_size: int | None = None,
    activation: float = 0.0,
    by_speed: bool = True,
    grace: float = 0.0,
    outer_lr: float = 0.7,
    outer_momentum: float = 0.9,
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: DecayedParameters = "all",
) -> Strategy:
    """Return asynchronous DiLoCo: AdamW on the clients and Delayed Nesterov on the server.

    One round of the run consists of as many arrivals of updates as there are clients.

    Args:
        lr: Learning rate of the clients' AdamW. It may be a schedule.
        period: Number of local steps per update of a client, or a schedule of them.
        buffer_size: Number of arrivals between two updates of the outer momentum. None means the
            number of clients, and 1 applies ordinary Nesterov momentum on every arrival.
        activation: Fraction of the outer momentum that is applied on each arrival between two
            updates of the momentum, in [0, 1 / buffer_size].
        by_speed: Whether the number of local steps is proportional to a client's speed (DyLU). If
            True, only the fastest client takes `period` steps.
        grace: Grace period in simulated seconds. Clients that arrive within this time of a first
            client restart together from the same global model.
        outer_lr: Learning rate of the outer (server) optimizer.
        outer_momentum: Nesterov momentum of the outer (server) optimizer, in [0, 1).
        weight_decay: Decoupled weight decay of the clients' AdamW.
        betas: Decay rates of AdamW's first and second moment estimates, each in [0, 1).
        momentum: Must be 0. Set the first of `betas` or `outer_momentum` instead.
        nesterov: Must be False, because the clients do not use SGD.
        decayed: Parameters to which weight decay applies: "all", or "matrices" to exclude biases
            and the gains of normalization layers.
    """
    reason = (
        "AdamW's momentum is the first of betas, the server's is outer_momentum. Set one of these"
    )
    reject_unsupported_options("async_diloco", reason, momentum=momentum, nesterov=nesterov)
    base = diloco(lr, period, weight_decay=weight_decay, betas=betas, decayed=decayed)
    return replace(
        base,
        period=Grace(BySpeed(base.period) if by_speed else base.period, grace),
        mixing=EachArrival("uniform"),
        outer=DelayedNesterov(outer_lr, outer_momentum, buffer_size, activation),
        timing=Timing.ASYNCHRONOUS,
    )
