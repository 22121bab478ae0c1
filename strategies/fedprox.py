"""FedProx: FedAvg with a proximal term that keeps the local models close to the global model.

Each client adds the proximal term mu / 2 |x - start|^2 to its loss, where start is the global model
of the round. The term limits the drift of clients that have non-IID data or do different amounts of
work.

    Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith. Federated Optimization in Heterogeneous Networks.
    2020. https://arxiv.org/abs/1812.06127

Paper symbol -> name here: mu -> mu, w^t -> view.start.

By default, the mean is weighted by the clients' numbers of examples, as in the authors' code. The
paper instead samples clients in proportion to their numbers of examples, and takes the unweighted
mean. The momentum buffer starts every round at zero, as in `fedavg`.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.correction.regularizers import Proximal
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def fedprox(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    mu: float = 0.1,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedProx: FedAvg with a proximal term in each client's loss.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        mu: Weight of the proximal term mu / 2 |local model - global model|^2, at least 0. With 0,
            the method is FedAvg. The paper tries 0.001 to 1.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        correction=Proximal(mu),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
    )
