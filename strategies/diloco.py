"""DiLoCo: many local AdamW steps per round, and SGD with Nesterov momentum on the server.

The clients take hundreds of AdamW steps between two synchronizations. The server treats the mean
update of a round as a pseudo-gradient, and takes one step of SGD with Nesterov momentum along it.

    Douillard et al. DiLoCo: Distributed Low-Communication Training of Language Models. 2023.
    https://arxiv.org/abs/2311.08105

Paper symbol -> name here: H -> period, InnerOpt -> AdamW, OuterOpt -> OuterSGD with Nesterov
momentum, Delta -> pseudo-gradient.

By default, the clients keep AdamW's moments between rounds (`buffers`). AdamW's weight decay is
decoupled from the gradient. The inner momentum is the first of `betas`, so setting `momentum` or
`nesterov` raises an error.
"""

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.inner.adamw import AdamW, DecayedParameters, restrict_weight_decay
from fedlocal.slots.inner.base import Buffers
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.outer.base import build_outer_sgd
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def diloco(
    lr: float | Rate = 1e-3,
    period: int | Period = 500,
    outer_lr: float | Rate = 0.7,
    outer_momentum: float = 0.9,
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    buffers: Buffers = "keep",
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: DecayedParameters = "all",
    uplink: Compressor = Identity(),
    downlink: Compressor = Identity(),
) -> Strategy:
    """Return DiLoCo: AdamW on the clients, and SGD with Nesterov momentum on the server.

    Args:
        lr: Learning rate of the clients' AdamW. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        outer_lr: Learning rate of the outer (server) optimizer. It may be a schedule, which
            advances by one step per round.
        outer_momentum: Nesterov momentum of the outer (server) optimizer, in [0, 1).
        weight_decay: Decoupled weight decay of the clients' AdamW.
        betas: Decay rates of AdamW's first and second moment estimates, each in [0, 1).
        buffers: What happens to AdamW's moments after each round: "keep" them, "reset" them to
            zero, or "average" them over the clients.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Must be 0. Set the first of `betas` or `outer_momentum` instead.
        nesterov: Must be False, because the clients do not use SGD.
        decayed: Parameters to which weight decay applies: "all", or "matrices" to exclude biases
            and the gains of normalization layers.
        uplink: Compressor of the updates that the clients upload. The default does not compress.
        downlink: Compressor of the server's broadcast. The default does not compress.
    """
    reason = (
        "AdamW's momentum is the first of betas, the server's is outer_momentum. Set one of these"
    )
    reject_unsupported_options("diloco", reason, momentum=momentum, nesterov=nesterov)
    adam = AdamW(lr, buffers, (betas[0], betas[1]), weight_decay=weight_decay)
    return Strategy(
        inner=restrict_weight_decay(adam, decayed),
        period=period_of(period),
        uplink=uplink,
        downlink=downlink,
        mixing=WeightedMean(weights),
        outer=build_outer_sgd(outer_lr, outer_momentum, nesterov=outer_momentum != 0),
    )
