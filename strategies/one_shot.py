"""One-shot averaging: every client trains alone, and the models are averaged once at the end.

The clients do not communicate during training, so a run needs one upload per client.

    Zinkevich, Weimer, Smola, Li. Parallelized Stochastic Gradient Descent. 2010.
    Zhang, Duchi, Wainwright. Communication-Efficient Algorithms for Statistical Optimization.
    2013. https://arxiv.org/abs/1209.4129
"""

from dataclasses import replace

from fedlocal.slots import Period, Rate
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy

from .local_sgd import local_sgd


def one_shot(
    lr: float | Rate = 0.1,
    period: int | Period = 1000,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Build one-shot averaging: a single round of local SGD, followed by one aggregation.

    The run ends after this round, whatever its `rounds` setting is.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps in the single round, or a schedule that gives this number.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    base = local_sgd(lr, period, momentum, nesterov, weight_decay, "keep", weights)
    return replace(base, rounds=1)
