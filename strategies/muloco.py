"""MuLoCo: DiLoCo with Muon on the clients, whose changes travel in two bits a scalar.

Muon's orthogonalised steps give changes that lose little to a coarse quantiser. Each client keeps
what was lost in a decaying residual. The server takes DiLoCo's Nesterov step.

    Thérien, Huang, Defazio, Rish, Belilovsky. MuLoCo: Muon is a practical inner optimizer for
    DiLoCo. 2025. https://arxiv.org/abs/2505.23725

Paper symbol -> name here: H -> period, beta -> error_decay, E -> the uplink's residual,
C -> uplink. `momentum` and `nesterov` are Muon's; `betas` are those of the AdamW that steps vectors
and embeddings.

Differences from the authors' code: it multiplies a change by the outer step size also as it enters
the residual. It leaves the output layer to AdamW; name that in `exclude` unless it is tied to an
embedding. Its second quantisation, of the mean, is left out; `downlink` compresses the outer step.
"""

from collections.abc import Sequence
from dataclasses import replace

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import BinMeans, PerLayer, decayed_feedback
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.inner.adamw import Decayed
from fedlocal.slots.inner.base import Buffers
from fedlocal.slots.inner.muon import Muon
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy

from .diloco import diloco

TWO_BITS = PerLayer(BinMeans())


def muloco(
    lr: float | Rate = 1e-3,
    period: int | Period = 30,
    outer_lr: float | Rate = 0.7,
    outer_momentum: float = 0.9,
    error_decay: float = 0.9,
    uplink: Compressor = TWO_BITS,
    downlink: Compressor = Identity(),
    momentum: float = 0.9,
    nesterov: bool = False,
    exclude: Sequence[str] = (),
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    buffers: Buffers = "keep",
    weights: Weights = "uniform",
    decayed: Decayed = "all",
) -> Strategy:
    """Return MuLoCo; `uplink` is wrapped in error feedback that decays by `error_decay`.

    `exclude` are patterns of matrices that are left to AdamW. Muon's steps are as long as AdamW's,
    so the other arguments are those of `diloco`.
    """
    inner = Muon(
        lr,
        buffers,
        (betas[0], betas[1]),
        weight_decay=weight_decay,
        decayed=decayed,
        momentum=momentum,
        nesterov=nesterov,
        exclude=exclude,
    )
    dense = diloco(lr, period, outer_lr, outer_momentum, weights=weights, downlink=downlink)
    return replace(dense, inner=inner, uplink=decayed_feedback(uplink, error_decay))
