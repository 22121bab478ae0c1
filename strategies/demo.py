"""DeMo: each client keeps a momentum of its own, and sends only its strongest frequencies.

At every step a client adds its gradient to a decaying residual, takes the cosine transform of each
chunk, and sends the k largest coefficients. The model moves by lr along the sign of their sum.

    Peng, Chen, Su, Quesnelle, Kingma, Liu. DeMo: Decoupled Momentum Optimization. ICLR 2026.
    https://arxiv.org/abs/2411.19870

Paper symbol -> name here: eta -> lr, beta -> error_decay, m -> the uplink's residual, s and k ->
chunk and k of uplink. The method has one local step. The residual is its momentum, so `momentum`
and `nesterov` are refused. Weight decay is decoupled, and acts on the shared parameters.

Differences from the authors' code: by default a coefficient is averaged over all clients, not over
its senders. Workers there gather each other's messages; here a server sends the whole change.
Without weight decay that is -lr, 0 or lr, which `downlink=terngrad` encodes exactly in two bits.
"""

from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Mixing, Rate, ReadsSums, Round
from fedlocal.slots.compress import DCT, ChunkedTopK, decayed_feedback
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.compress.chunks import coefficients_of, from_coefficients
from fedlocal.slots.inner.base import SGD, check_weight_decay
from fedlocal.slots.inner.sgd import check_without
from fedlocal.slots.mixing.senders import MeanOver, check_mean_over, mean_over_senders
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import ParamSpec, Tree, weighted_mean

STRONGEST = DCT(ChunkedTopK(k=32))


@dataclass(frozen=True)
class SignOfMean(Mixing, ReadsSums):
    """Every coordinate decays, and moves by lr in the direction of the messages' mean."""

    weight_decay: float = 0.0

    def __post_init__(self) -> None:
        """Raise ValueError for a negative weight decay."""
        check_weight_decay(self.weight_decay)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        return self._move(weighted_mean(received, info.weights), anchor, info), state

    def _move(self, mean: Tensor, anchor: Tensor, info: Round) -> Tensor:
        # The sign of NaN is 0 in torch: the model would stand still, and look healthy.
        sign = torch.where(mean.isfinite(), mean.sign(), torch.nan)
        return info.lr * (sign - self.weight_decay * anchor)


@dataclass(frozen=True, kw_only=True)
class SignOfSendersMean(SignOfMean):
    """The same, with each coefficient of `transform` averaged over the clients that sent it."""

    transform: DCT

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, transform=self.transform.bind(spec))

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        sent = torch.stack([coefficients_of(self.transform, row) for row in received])
        mean = from_coefficients(self.transform, mean_over_senders(sent, info.weights))
        return self._move(mean, anchor, info), state


def demo(
    lr: float | Rate = 1e-3,
    error_decay: float = 0.999,
    uplink: Compressor = STRONGEST,
    downlink: Compressor = Identity(),
    weight_decay: float = 0.0,
    momentum: float = 0.0,
    nesterov: bool = False,
    mean_over: MeanOver = "clients",
) -> Strategy:
    """Return DeMo; `uplink` is wrapped in error feedback that decays by `error_decay`.

    `mean_over="senders"` averages a coefficient over the clients that sent it, as the authors do.
    """
    check_without("demo", "its own is error_decay. Set that", momentum=momentum, nesterov=nesterov)
    check_mean_over(mean_over)
    link, mixing = decayed_feedback(uplink, error_decay), SignOfMean(weight_decay)
    if mean_over == "senders":
        if not isinstance(link.compressor, DCT):
            raise ValueError(
                f"mean_over=senders averages cosine coefficients, and uplink={link.compressor}"
                " sends none; use uplink=dct_topk, or mean_over=clients"
            )
        mixing = SignOfSendersMean(weight_decay, transform=link.compressor)
    return Strategy(
        inner=SGD(lr),
        period=ConstantPeriod(1),
        uplink=link,
        downlink=downlink,
        mixing=mixing,
    )
