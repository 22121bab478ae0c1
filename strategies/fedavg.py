"""FedAvg: federated averaging of the sampled clients' models, weighted by their dataset sizes.

In each round, a sampled cohort of clients starts from the global model and trains on local data.
The new global model is the mean of the cohort's models, weighted by the clients' numbers of
examples.

    McMahan, Moore, Ramage, Hampson, Aguera y Arcas. Communication-Efficient Learning of Deep
    Networks from Decentralized Data. 2017. https://arxiv.org/abs/1602.05629

Paper symbol -> name here: C -> participation (a setting of the run), E -> epochs, B -> batch_size
(a setting of the run), n_k -> the number of examples of client k.

A client's weight is n_k divided by the sum of n_k over the sampled clients, as in the erratum of
the arXiv version. The momentum buffer starts every round at zero, because the momentum of a rarely
sampled client would be stale. To keep the momentum between rounds, use `local_sgd` with
`weights="examples"`.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def fedavg(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    epochs: float | None = None,
    momentum: float = 0.0,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
    nesterov: bool = False,
) -> Strategy:
    """Return FedAvg: local SGD on the clients, and a weighted mean of their models on the server.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        nesterov: Whether the clients use Nesterov momentum.

    >>> fedavg(epochs=2).fill_weights().mixing
    WeightedMean(weights='examples')
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
    )
