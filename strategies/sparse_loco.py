"""SparseLoCo: DiLoCo whose clients send a few percent of their update, at two bits per value.

Each client adds its update to a decaying error-feedback residual, and sends the values of largest
magnitude from every chunk of the residual. The unsent remainder takes the role of DiLoCo's outer
momentum, so the server has no momentum.

    Sarfi, Thérien, Lidin, Belilovsky. Communication Efficient LLM Pre-training with SparseLoCo.
    2025. https://arxiv.org/abs/2508.15706

Paper symbol -> name here: H -> period, alpha -> outer_lr, beta -> error_decay, e_r -> the uplink's
residual, Q(Top-k) -> uplink. The clients' momentum is the first of `betas`.

Differences from the paper:

- The paper's workers all-gather each other's messages. Here a server broadcasts the dense update,
  unless `downlink` compresses it.
- The indices of the sent values are not entropy coded.
- By default each coordinate is averaged over all clients, as in the paper's rule. The resulting
  update is much smaller than in the authors' code, which averages over the coordinate's senders.
"""

from dataclasses import replace

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import BinMeans, ChunkedTopK, decayed_feedback
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.inner.adamw import DecayedParameters
from fedlocal.slots.inner.base import Buffers
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.partial import MeanOver, MeanOverSenders, check_mean_over
from fedlocal.slots.strategy import Strategy

from .diloco import diloco

DEFAULT_UPLINK = ChunkedTopK(1 / 32, quantiser=BinMeans())


def sparse_loco(
    lr: float | Rate = 1e-3,
    period: int | Period = 15,
    outer_lr: float | Rate = 1.0,
    error_decay: float = 0.95,
    uplink: Compressor = DEFAULT_UPLINK,
    downlink: Compressor = Identity(),
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    buffers: Buffers = "keep",
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: DecayedParameters = "all",
    mean_over: MeanOver = "clients",
) -> Strategy:
    """Build SparseLoCo: DiLoCo with sparse, quantized updates and decaying error feedback.

    Args:
        lr: Learning rate of the clients' AdamW, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        outer_lr: Learning rate of the server's (outer) optimizer, or a schedule of it, which counts
            a round as one step.
        error_decay: Factor in [0, 1] by which the error-feedback residual is multiplied in each
            round. 1 is plain error feedback.
        uplink: Compressor of the clients' updates, which is wrapped in error feedback. The default
            sends the largest 1/32 of each chunk, at two bits per value.
        downlink: Compressor of the server's broadcast.
        weight_decay: Decoupled weight decay of the clients' AdamW.
        betas: Decay rates of AdamW's first and second moments, each in [0, 1).
        buffers: What happens to AdamW's moments at a synchronization: `"keep"` leaves them on each
            client, `"reset"` sets them to zero, and `"average"` averages them with the models.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Must be 0. The clients' momentum is the first of `betas`, and `error_decay` acts
            as the server's momentum.
        nesterov: Must be False: the clients use AdamW.
        decayed: Parameters that weight decay applies to: `"all"`, or `"matrices"`, which excludes
            biases and normalization gains.
        mean_over: `"clients"` averages each coordinate over all clients, as in the paper's rule.
            `"senders"` averages each coordinate over the clients that sent it, as in the authors'
            code.
    """
    reason = (
        "AdamW's momentum is the first of betas, and error_decay acts as the server's momentum."
        " Set one of these"
    )
    reject_unsupported_options("sparse_loco", reason, momentum=momentum, nesterov=nesterov)
    check_mean_over(mean_over)
    dense = diloco(
        lr, period, outer_lr, 0.0, weight_decay, betas, buffers, weights, decayed=decayed
    )
    mixing = MeanOverSenders(weights) if mean_over == "senders" else dense.mixing
    link = decayed_feedback(uplink, error_decay)
    return replace(dense, uplink=link, downlink=downlink, mixing=mixing)
