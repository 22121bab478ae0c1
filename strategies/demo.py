"""DeMo: each client keeps a local momentum, and sends only its largest frequency components.

At every step, a client adds its gradient to a decaying residual, applies the discrete cosine
transform (DCT) to each chunk of the residual, and sends the k largest coefficients. The global
model moves by `lr` along the sign of the sum of the decoded messages.

    Peng, Chen, Su, Quesnelle, Kingma, Liu. DeMo: Decoupled Momentum Optimization. ICLR 2026.
    https://arxiv.org/abs/2411.19870

Paper symbol -> name here: eta -> lr, beta -> error_decay, m -> the uplink's residual, s and
k -> chunk and k of uplink.

The method takes one local step per round. The residual acts as the momentum, so setting `momentum`
or `nesterov` raises an error. Weight decay is decoupled, and applies to the shared parameters.

Differences from the authors' code:

- By default, a coefficient is averaged over all clients, not only over the clients that sent it.
- The authors' workers gather each other's messages, whereas here a server broadcasts the full
  update. Without weight decay, each entry of that update is -lr, 0 or lr, which `downlink=terngrad`
  encodes exactly in two bits.
"""

from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Rate, ReadsSums, Round
from fedlocal.slots.compress import DCT, ChunkedTopK, decayed_feedback
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.inner.base import SGD, check_weight_decay
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.base import Weighted
from fedlocal.slots.mixing.partial import MeanOver, average_over_senders, check_mean_over
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import ParamSpec, Tree, weighted_mean

DEFAULT_UPLINK = DCT(ChunkedTopK(k=32))


@dataclass(frozen=True)
class SignOfMean(Weighted, ReadsSums):
    """DeMo's aggregation rule, which steps along the sign of the clients' mean decoded update.

    Every coordinate moves by the learning rate, and decoupled weight decay is applied.
    """

    weight_decay: float = 0.0

    def __post_init__(self) -> None:
        """Raise ValueError for a negative weight decay."""
        super().__post_init__()
        check_weight_decay(self.weight_decay)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        return self._compute_sign_step(weighted_mean(received, info.weights), anchor, info), state

    def _compute_sign_step(self, mean: Tensor, anchor: Tensor, info: Round) -> Tensor:
        """Return the global model's update: a sign step with decoupled weight decay."""
        # The sign of NaN is 0 in torch: propagate NaN, or divergence would go unnoticed.
        sign = torch.where(mean.isfinite(), mean.sign(), torch.nan)
        return info.lr * (sign - self.weight_decay * anchor)


@dataclass(frozen=True, kw_only=True)
class SignOfSendersMean(SignOfMean):
    """A variant of DeMo's sign descent that averages each coefficient over only its senders.

    Each client uploads a few coefficients of a discrete cosine transform (DCT). The server averages
    each coefficient over the clients that sent it, inverts the DCT, and steps along the sign.

    Attributes:
        transform: The DCT compressor that the clients use.
    """

    transform: DCT

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, transform=self.transform.bind(spec))

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        sent = torch.stack([self.transform.recover_coefficients(row) for row in received])
        mean = self.transform.invert(average_over_senders(sent, info.weights))
        return self._compute_sign_step(mean, anchor, info), state


def demo(
    lr: float | Rate = 1e-3,
    error_decay: float = 0.999,
    uplink: Compressor = DEFAULT_UPLINK,
    downlink: Compressor = Identity(),
    weight_decay: float = 0.0,
    momentum: float = 0.0,
    nesterov: bool = False,
    mean_over: MeanOver = "clients",
    weights: Weights | None = None,
) -> Strategy:
    """Return DeMo, sign descent on the clients' compressed momenta with one step per round.

    Args:
        lr: Learning rate: the distance by which each parameter moves per step. It may be a
            schedule.
        error_decay: Decay factor of the error-feedback residual, in [0, 1]. The residual acts as
            each client's momentum.
        uplink: Compressor of the clients' uploads, which is wrapped in decaying error feedback. The
            default keeps the 32 largest discrete cosine transform (DCT) coefficients of each chunk.
        downlink: Compressor of the server's broadcast. The default does not compress.
        weight_decay: Decoupled weight decay, which the server applies to the global model.
        momentum: Must be 0. Set `error_decay` instead.
        nesterov: Must be False, because the method has no Nesterov momentum.
        mean_over: "clients" averages each coefficient over all clients. "senders" averages it over
            the clients that sent it, as the authors' code does, and needs a DCT `uplink`.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    reject_unsupported_options(
        "demo",
        "error_decay acts as its momentum. Set error_decay instead",
        momentum=momentum,
        nesterov=nesterov,
    )
    check_mean_over(mean_over)
    link = decayed_feedback(uplink, error_decay)
    mixing = SignOfMean(weight_decay, weights=weights)
    if mean_over == "senders":
        if not isinstance(link.compressor, DCT):
            raise ValueError(
                f"mean_over=senders averages cosine coefficients, and uplink={link.compressor}"
                " sends none; use uplink=dct_topk, or mean_over=clients"
            )
        mixing = SignOfSendersMean(weight_decay, transform=link.compressor, weights=weights)
    return Strategy(
        inner=SGD(lr),
        period=ConstantPeriod(1),
        uplink=link,
        downlink=downlink,
        mixing=mixing,
    )
