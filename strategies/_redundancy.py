"""RI-SGD: local SGD in which every client also holds copies of other clients' examples.

    Haddadpour, Kamani, Mahdavi, Cadambe. Trading Redundancy for Communication. 2019.
    https://proceedings.mlr.press/v97/haddadpour19a.html

A `Strategy` cannot change the clients' data, so this module serves only `strategy=ri_sgd`, for
which `fedlocal.config.partition` adds the copies. In Python, run `local_sgd` on a split by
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
    weights: Weights,
) -> Strategy:
    """Return `local_sgd` with these arguments, and check `mu`, which the partition reads."""
    check_number("mu", mu)
    if not 0 <= mu < 1:
        raise ValueError(f"mu must be in [0, 1), got {mu}; it is the copied fraction of the data")
    return local_sgd(lr, period, momentum, nesterov, weight_decay, buffers, weights)
