"""SlowMo: local SGD with a slow momentum step on the server after every round.

The server divides the change of the mean model over a round by the round's learning rate, and uses
the result as the gradient of an outer momentum step. This recovers accuracy that is lost with many
local steps per round.

    Wang, Tantia, Ballas, Rabbat. SlowMo. 2020. https://arxiv.org/abs/1910.00643

Paper symbol -> name here: alpha -> slow_lr, beta -> slow_momentum, u_t -> slow, gamma_t -> lr.

By default the clients' momentum buffers are reset in every round, as the paper does when its base
optimizer uses Nesterov momentum. FairScale keeps the buffers, as `buffers="keep"` does.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner import Buffers, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.outer import SlowMomentum
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def slowmo(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    slow_lr: float = 1.0,
    slow_momentum: float = 0.5,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    buffers: Buffers = "reset",
    weights: Weights | None = None,
) -> Strategy:
    """Build SlowMo: local SGD with a slow momentum step on the server after every round.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        slow_lr: Learning rate of the slow (outer) momentum step, > 0. The usual value is 1.
        slow_momentum: Momentum of the slow (outer) step, in [0, 1).
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        buffers: What happens to the momentum buffers at a synchronization: `"keep"` leaves them on
            each client, `"reset"` sets them to zero, and `"average"` averages them with the models.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, buffers, momentum, nesterov, weight_decay),
        period=period_of(period),
        mixing=WeightedMean(weights),
        outer=SlowMomentum(slow_lr, slow_momentum),
    )
