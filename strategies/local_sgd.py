"""Local SGD: average the models every `period` steps instead of the gradients at every step.

All clients start from the same model, take `period` SGD steps on their own data, and continue from
the mean of their models. This needs 1 / period of the communication of mini-batch SGD.

    Stich. Local SGD Converges Fast and Communicates Little. 2019.
    https://arxiv.org/abs/1805.09767
    Yu, Yang, Zhu. Parallel Restarted SGD (non-IID data). 2019. https://arxiv.org/abs/1807.06629

Paper symbol -> name here: H (or tau, k) -> period, eta -> lr, a -> average_shift.

With `average_shift`, the run's result is the weighted average of all local iterates that Stich's
theorem analyzes, with the weights w_t = (a + t)^2. Training itself is unchanged. The theorem's
learning-rate schedule is `fedlocal.slots.inner.stich_rate`.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner import Buffers, sgd
from fedlocal.slots.inner.wrappers import WeightedIterate
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def local_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    buffers: Buffers = "keep",
    weights: Weights | None = None,
    average_shift: float | None = None,
) -> Strategy:
    """Build local SGD: clients take several SGD steps, and then their models are averaged.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        buffers: What happens to the momentum buffers at a synchronization: `"keep"` leaves them on
            each client, `"reset"` sets them to zero, and `"average"` averages them with the models.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        average_shift: Shift a >= 0, in local steps. If it is given, the evaluated model is the
            average of all local iterates, where step t has the weight (a + t)^2. This requires
            `weights="uniform"`. None evaluates the last iterate.

    >>> local_sgd(lr=0.05, period=10).period
    ConstantPeriod(period=10)
    """
    if average_shift is not None and weights not in (None, "uniform"):
        raise ValueError(
            f"average_shift needs equal weights, got weights={weights!r}; use weights=uniform"
        )
    inner = sgd(lr, buffers, momentum, nesterov, weight_decay)
    return Strategy(
        inner=inner if average_shift is None else WeightedIterate(inner, average_shift),
        period=period_of(period),
        mixing=WeightedMean(weights),
    )
