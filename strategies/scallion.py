"""SCALLION: SCAFFOLD in which clients send only the compressed change of their control variate.

Local steps follow g - c_i + c. A client sends d_i = C(alpha (its mean gradient - c_i)), where C is
the compressor, and adds d_i to its control variate c_i. The server steps along c plus the mean of
the d_i, and adds that mean, scaled by the fraction of participating clients, to c. SCALLION
supports partial participation. With alpha = 1 and no compression it is `scaffold`.

    Huang, Li, Li. Stochastic Controlled Averaging for Federated Learning with Communication
    Compression. 2024. https://arxiv.org/abs/2308.08165

Paper symbol -> name here: eta_l -> lr, eta_g -> server_lr, K -> period, C_i -> uplink, c_i -> the
correction's state, c -> the correction's control.

The control variates start at zero. The paper has no momentum, so setting `momentum` raises an
error. Weight decay is part of the gradient.

Differences from the paper: the paper tunes alpha. The default here is 1 / (1 + omega), where omega
is the compressor's relative variance.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Correction, Guarantee, Period, Rate, ReadsSums, Round, View
from fedlocal.slots.capabilities import HasWeightedForm, WeighsExamples
from fedlocal.slots.compress import QSGD
from fedlocal.slots.compress.shifted import (
    ShiftState,
    Steered,
    UplinkControl,
    unwrap_and_require_unbiased,
)
from fedlocal.slots.correction.chain import adapt_to_weights
from fedlocal.slots.inner import sgd
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.server_steps import ShiftedMean
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree, weighted_mean


@dataclass(frozen=True)
class Increments(Steered):
    """SCALLION's upload compressor, which sends the change of the client's control variate.

    The message is C(alpha (c_i - g)), the negated change. C is the wrapped compressor, alpha is
    `rate`, c_i is the client's control variate, and g is its mean gradient over the round. The
    difference c_i - g is recovered from the model update and the server's broadcast control
    variate.
    """

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require equal local steps; a client that misses a round keeps its control variate."""
        return frozenset({Guarantee.EQUAL_STEPS})

    def rate_of(self, size: int) -> float:
        # alpha is in the message.
        return 1.0

    def init(self, x: Tensor) -> ShiftState:
        return super().init(x)._replace(shift=())

    def encode(self, v: Tensor, state: ShiftState, noise: Tensor) -> tuple[Tree, ShiftState]:
        difference = state._replace(shift=-self.order).per_step(v) + self.order
        alpha = super().rate_of(len(v))
        message, inner = self.compressor.encode(alpha * difference, state.inner, noise)
        return message, state._replace(inner=inner)


@dataclass(frozen=True)
class SentVariates(Correction, HasWeightedForm, ReadsSums):
    """SCAFFOLD's gradient correction, with control variates updated from the decoded messages.

    A local step follows g - c_i + c, where g is the gradient, c_i is the client's control variate,
    and c is the server's control variate.
    """

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require the guarantees under which an update reveals the mean gradient."""
        return frozenset({Guarantee.BARRIER, Guarantee.LINEAR_STEPS, Guarantee.FRESH_BUFFERS})

    def init(self, x: Tensor) -> Tensor:
        return torch.zeros_like(x)

    def control(self, x: Tensor) -> UplinkControl:
        return UplinkControl(torch.zeros_like(x))

    def correct(self, grad: Tensor, x: Tensor, state: Tensor, view: View) -> Tensor:
        return grad - state + view.control.value

    def end(
        self, state: Tensor, start: Tensor, public_copy: Tensor, step_sum: Tensor, control: Tree
    ) -> tuple[Tensor, Tree]:
        return state + (start - public_copy), ()

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        return (torch.ones_like(info.weights),)

    def combine(
        self, control: UplinkControl, reports: Tree, received: Tensor, info: Round
    ) -> UplinkControl:
        return UplinkControl(control.value - info.fraction * received.mean(0))

    def build_weighted_form(self) -> WeightedSentVariates:
        return WeightedSentVariates()


@dataclass(frozen=True)
class WeightedSentVariates(SentVariates, WeighsExamples, ReadsSums):
    """SCALLION's correction for weighted clients: c is the weighted mean of the c_i."""

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        return (info.weights,)

    def combine(
        self, control: UplinkControl, reports: Tree, received: Tensor, info: Round
    ) -> UplinkControl:
        return UplinkControl(control.value - info.fraction * weighted_mean(received, info.weights))


def scallion(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    uplink: Compressor = QSGD(16),
    alpha: float | None = None,
    server_lr: float = 1.0,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Build SCALLION: SCAFFOLD whose clients send only compressed control-variate changes.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        uplink: Compressor of the clients' messages. It must be unbiased.
        alpha: Factor in (0, 1] that scales the change of a control variate before compression. None
            uses 1 / (1 + omega), where omega is the compressor's relative variance.
        server_lr: Learning rate of the server, which scales the step of the global model.
        momentum: Must be 0: the method has no momentum.
        nesterov: Must be False: the method does not support Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    reject_unsupported_options(
        "scallion", "scaffold supports momentum", momentum=momentum, nesterov=nesterov
    )
    link = Increments(unwrap_and_require_unbiased("scallion", uplink), alpha)
    return Strategy(
        inner=sgd(lr, "reset", weight_decay=weight_decay),
        period=period_of(period),
        correction=adapt_to_weights(SentVariates(), weights),
        uplink=link,
        mixing=ShiftedMean(link, server_lr, weights=weights),
    )
