"""FedAvgM: `fedopt` with SGD with momentum as the server optimizer.

Hsu, Qi, Brown. Measuring the Effects of Non-Identical Data Distribution for Federated Visual
Classification. 2019. https://arxiv.org/abs/1909.06335
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy

from .fedopt import fedopt


def fedavgm(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    server_lr: float = 1.0,
    beta1: float = 0.9,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedAvgM, which is `fedopt` with `optimizer="sgd"`.

    The clients run local SGD, and the server applies their mean update with momentum.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        server_lr: Learning rate of the server.
        beta1: Momentum of the server, in [0, 1).
        epochs: Number of local epochs per round, which overrides `period` unless it is None.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD, which starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return fedopt(
        lr, period, "sgd", server_lr, beta1,
        epochs=epochs, weights=weights,
        momentum=momentum, nesterov=nesterov, weight_decay=weight_decay,
    )  # fmt: skip
