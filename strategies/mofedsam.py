"""MoFedSAM: sharpness-aware (SAM) local steps combined with the server's momentum.

Each local step uses a weighted mean of the SAM gradient of `fedsam` and the direction of the
server's last step, as in `fedcm`. The server's direction gives each client information about the
flat minima of the other clients.

    Qu, Li, Duan, Liu, Tang, Lu. Generalized Federated Learning via Sharpness Aware Minimization.
    2022. https://arxiv.org/abs/2206.02618

Paper symbol -> name here: rho -> rho, beta -> alpha (as in FedCM), Delta -> direction.

The server averages the models. Weight decay is part of the loss, and therefore of both gradients
and of the server's direction. `momentum` is a separate, additional momentum of the clients' SGD.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.correction import SharpnessAware, with_decay
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy

from .fedcm import ClientLevelMomentum


def mofedsam(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    rho: float = 0.05,
    alpha: float = 0.1,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build MoFedSAM: sharpness-aware (SAM) local steps with the server momentum of FedCM.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        rho: Radius of the SAM perturbation, >= 0. 0 gives FedCM.
        alpha: Weight of the SAM gradient in a local step, in (0, 1]. The direction of the server's
            last step has the weight 1 - `alpha`. 1 gives FedSAM.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD, in addition to the server's direction.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients, applied as an L2 term of the loss.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov),
        correction=with_decay(weight_decay, SharpnessAware(rho), ClientLevelMomentum(alpha)),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
    )
