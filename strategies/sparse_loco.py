"""SparseLoCo: DiLoCo that sends a few percent of its change, in two bits a value.

Each client adds its change to a decaying residual, and sends the largest values of every chunk of
it. What stays behind plays the part of DiLoCo's outer momentum, so the server has none.

    Sarfi, Thérien, Lidin, Belilovsky. Communication Efficient LLM Pre-training with SparseLoCo.
    2025. https://arxiv.org/abs/2508.15706

Paper symbol -> name here: H -> period, alpha -> outer_lr, beta -> error_decay, e_r -> the uplink's
residual, Q(Top-k) -> uplink. The inner momentum is the first of `betas`.

Differences from the paper: its workers gather each other's messages; here a server sends the whole
change, unless `downlink` compresses it. Positions are not entropy coded. By default the mean is
over all clients, as in the paper's rule, and much shorter than that of the authors' code.
"""

from dataclasses import replace

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import BinMeans, ChunkedTopK, decayed_feedback
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.inner.adamw import Decayed
from fedlocal.slots.inner.base import Buffers
from fedlocal.slots.inner.sgd import check_without
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.senders import MeanOver, MeanOverSenders, check_mean_over
from fedlocal.slots.strategy import Strategy

from .diloco import diloco

SPARSE = ChunkedTopK(1 / 32, quantiser=BinMeans())


def sparse_loco(
    lr: float | Rate = 1e-3,
    period: int | Period = 15,
    outer_lr: float | Rate = 1.0,
    error_decay: float = 0.95,
    uplink: Compressor = SPARSE,
    downlink: Compressor = Identity(),
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    buffers: Buffers = "keep",
    weights: Weights = "uniform",
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: Decayed = "all",
    mean_over: MeanOver = "clients",
) -> Strategy:
    """Return SparseLoCo; `uplink` is wrapped in error feedback that decays by `error_decay`.

    `mean_over="senders"` averages a coordinate over the clients that sent it, as the authors' code.
    The other arguments are those of `diloco`.
    """
    reason = "AdamW's is the first of betas, and error_decay acts as the server's. Set one of these"
    check_without("sparse_loco", reason, momentum=momentum, nesterov=nesterov)
    check_mean_over(mean_over)
    dense = diloco(
        lr, period, outer_lr, 0.0, weight_decay, betas, buffers, weights, decayed=decayed
    )
    mixing = MeanOverSenders(weights) if mean_over == "senders" else dense.mixing
    link = decayed_feedback(uplink, error_decay)
    return replace(dense, uplink=link, downlink=downlink, mixing=mixing)
