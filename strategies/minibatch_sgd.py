"""Mini-batch SGD: the baseline that synchronizes the clients after every step.

One step on each client, followed by averaging the models, equals one step along the mean gradient.
Mini-batch SGD is therefore local SGD with period 1.

    Dekel et al. Optimal Distributed Online Prediction Using Mini-Batches. 2012.
    https://arxiv.org/abs/1012.1367
"""

from fedlocal.slots import Rate
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy

from .local_sgd import local_sgd


def minibatch_sgd(
    lr: float | Rate = 0.1,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Build synchronous mini-batch SGD: each round is one step along the clients' mean gradient.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return local_sgd(lr, 1, momentum, nesterov, weight_decay, "keep", weights)
