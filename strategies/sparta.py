"""SPARTA: after every step, the clients average a small random subset of their parameters.

All clients select the same coordinates, so no indices are sent. The other coordinates of each model
are left unchanged. The clients' models differ but stay close together, and their mean is evaluated.

    Beton, Reed, Howes, Cheema, Baioumy. Improving the Efficiency of Distributed Training using
    Sparse Parameter Averaging. 2025. https://openreview.net/forum?id=stFPf3gzq1

Paper symbol -> name here: p -> ratio.

Differences from the authors' code:

- The authors' code selects each coordinate with probability p. This implementation selects exactly
  ceil(p P) of the P coordinates.
- The authors' code can add DiLoCo on top of SPARTA. This implementation cannot.
"""

from dataclasses import replace

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.compress.masked import RandomMask
from fedlocal.slots.inner.adamw import DecayedParameters
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.partial import PartialMean, restrict_to_mask
from fedlocal.slots.strategy import Strategy

from .diloco import diloco


def sparta(
    lr: float | Rate = 1e-3,
    period: int | Period = 1,
    ratio: float = 0.005,
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: DecayedParameters = "all",
    uplink: Compressor = Identity(),
    downlink: Compressor = Identity(),
    weights: Weights | None = None,
) -> Strategy:
    """Build SPARTA: clients train with AdamW and average a random subset of their parameters.

    Args:
        lr: Learning rate of the clients' AdamW, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        ratio: Fraction of the parameters that is averaged in each round.
        weight_decay: Decoupled weight decay of the clients' AdamW.
        betas: Decay rates of AdamW's first and second moments, each in [0, 1).
        momentum: Must be 0. The clients' momentum is the first of `betas`.
        nesterov: Must be False: the clients use AdamW.
        decayed: Parameters that weight decay applies to: `"all"`, or `"matrices"`, which excludes
            biases and normalization gains.
        uplink: Compressor of the clients' messages, applied to the selected parameters.
        downlink: Compressor of the server's broadcast, applied to the selected parameters.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    reject_unsupported_options(
        "sparta", "AdamW's momentum is the first of betas", momentum=momentum, nesterov=nesterov
    )
    base = diloco(lr, period, 1.0, 0.0, weight_decay, betas, decayed=decayed)
    mixing = PartialMean(weights, mask=RandomMask(ratio), evaluates_anchor=False)
    return restrict_to_mask(replace(base, uplink=uplink, downlink=downlink), mixing)
