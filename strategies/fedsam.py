"""FedSAM: FedAvg whose clients use sharpness-aware minimization (SAM).

Clients with few or similar examples each converge to a sharp minimum of their own loss, and the
average of such models is poor. A SAM step uses the gradient at the nearby point where the loss is
highest, which leads the clients to flat minima.

    Qu, Li, Duan, Liu, Tang, Lu. Generalized Federated Learning via Sharpness Aware Minimization.
    2022. https://arxiv.org/abs/2206.02618
    Caldarola, Caputo, Ciccone. Improving Generalization in Federated Learning by Seeking Flat
    Minima. 2022. https://arxiv.org/abs/2203.11834

Paper symbol -> name here: rho -> rho.

Both gradients of a step are computed on the same mini-batch. Weight decay is part of the loss, so
its gradient is also taken at the perturbed point.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.correction import SharpnessAware, with_decay
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def fedsam(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    rho: float = 0.05,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build FedSAM: FedAvg with sharpness-aware minimization (SAM) on the clients.

    Each local step perturbs the model along its gradient and uses the gradient at the perturbed
    point.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        rho: Radius of the SAM perturbation, >= 0. The papers try 0.01 to 0.5, and 0 gives FedAvg.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients, applied as an L2 term of the loss.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov),
        correction=with_decay(weight_decay, SharpnessAware(rho)),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
    )
