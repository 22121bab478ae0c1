"""RI-SGD: local SGD in which every client also holds copies of other clients' examples.

    Haddadpour, Kamani, Mahdavi, Cadambe. Trading Redundancy for Communication. 2019.
    https://proceedings.mlr.press/v97/haddadpour19a.html

A `Strategy` cannot change the clients' data, so this module serves only `strategy=ri_sgd`, for
which `fedlocal.builders.partition` adds the copies. In Python, run `local_sgd` on a split by
`partitions.redundant`.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner import Buffers
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number

from .local_sgd import local_sgd


def ri_sgd(
    lr: float | Rate,
    period: int | Period,
    mu: float,
    momentum: float,
    nesterov: bool,
    weight_decay: float,
    buffers: Buffers,
    weights: Weights | None,
) -> Strategy:
    """Return the training strategy of RI-SGD, which is `local_sgd`, after validating `mu`.

    This implements `strategy=ri_sgd` (redundancy-infused SGD): local SGD in which each client also
    stores copies of other clients' examples. The copies are added when the data are partitioned, so
    the returned strategy does not depend on `mu`.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        mu: Fraction of the whole dataset that each client copies, in [0, 1).
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        buffers: Whether to "keep", "reset" or "average" the momentum buffers after each round.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    check_number("mu", mu)
    if not 0 <= mu < 1:
        raise ValueError(f"mu must be in [0, 1), got {mu}; it is the copied fraction of the data")
    return local_sgd(lr, period, momentum, nesterov, weight_decay, buffers, weights)
