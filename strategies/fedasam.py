"""FedASAM: FedAvg with adaptive sharpness-aware minimization (ASAM) in the local steps.

A network's weights can be rescaled without changing its function, so a perturbation of fixed
radius, as in FedSAM, says little about sharpness. ASAM makes the perturbation relative to the
magnitude of each weight.

    Caldarola, Caputo, Ciccone. Improving Generalization in Federated Learning by Seeking Flat
    Minima. 2022. https://arxiv.org/abs/2203.11834
    Kwon, Kim, Park, Choi. ASAM: Adaptive Sharpness-Aware Minimization for Scale-Invariant Learning
    of Deep Neural Networks. 2021. https://arxiv.org/abs/2102.11600

Paper symbol -> name here: rho -> rho, eta -> eta.

A parameter whose name does not contain "weight" counts as a bias, and its perturbation is not
rescaled, as in the authors' code. The authors' stochastic weight averaging (SWA) over rounds is a
separate method and is not included.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.correction import AdaptivelySharpnessAware, with_decay
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def fedasam(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    rho: float = 0.5,
    eta: float = 0.01,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedASAM: FedAvg with adaptive sharpness-aware minimization on the clients.

    Each local step uses the gradient at a perturbed model. The perturbation of a weight w is scaled
    by |w| + `eta`.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        rho: Relative radius of the perturbation, at least 0. With 0, the method is FedAvg. The
            authors use 0.7 on CIFAR-10.
        eta: Smallest scale of a weight's perturbation, at least 0. The authors use 0.2 on CIFAR-10.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients. It is an L2 term of the loss, so its gradient is
            also taken at the perturbed model.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov),
        correction=with_decay(weight_decay, AdaptivelySharpnessAware(rho, eta)),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
    )
