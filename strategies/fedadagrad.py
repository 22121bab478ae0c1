"""FedAdagrad: `fedopt` with Adagrad as the server optimizer.

Reddi, Charles, Zaheer, Garrett, Rush, Konecny, Kumar, McMahan. Adaptive Federated Optimization.
2021. https://arxiv.org/abs/2003.00295
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy

from .fedopt import fedopt


def fedadagrad(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    server_lr: float = 0.1,
    beta1: float = 0.0,
    tau: float = 0.001,
    initial_accumulator: float | None = None,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedAdagrad, which is `fedopt` with `optimizer="adagrad"`.

    The clients run local SGD, and the server applies their mean update with Adagrad.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        server_lr: Learning rate of the server.
        beta1: Decay rate of the server's first moment, in [0, 1).
        tau: Positive term in the denominator that bounds the server's step, like Adam's epsilon.
        initial_accumulator: Initial value of the server's second moment. None means tau^2.
        epochs: Number of local epochs per round, which overrides `period` unless it is None.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD, which starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return fedopt(
        lr, period, "adagrad", server_lr, beta1, tau=tau, initial_accumulator=initial_accumulator,
        epochs=epochs, weights=weights,
        momentum=momentum, nesterov=nesterov, weight_decay=weight_decay,
    )  # fmt: skip
