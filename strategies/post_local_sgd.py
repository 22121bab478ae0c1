"""Post-local SGD: synchronize after every step in a first phase, and then switch to local SGD.

At the high learning rates of the first phase, local steps reduce accuracy. In the second phase,
local steps save communication and lead to flatter minima.

    Lin, Stich, Patel, Jaggi. Don't Use Large Mini-Batches, Use Local SGD. 2020.
    https://arxiv.org/abs/1808.07217

The switch is specified in rounds: each of the first `switch_round` rounds has one local step. In
both phases the models are averaged after the local steps and the momentum buffers stay on the
clients, as in the authors' code.

Ortiz et al. 2021 (https://arxiv.org/abs/2110.08133) average the gradients in the first phase, so
that all momentum buffers are equal at the switch. Set buffers="average" for that variant. Without
momentum the two variants are identical.
"""

from fedlocal.slots import Rate
from fedlocal.slots.inner import Buffers, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import SwitchPeriod
from fedlocal.slots.strategy import Strategy


def post_local_sgd(
    lr: float | Rate = 0.1,
    period: int = 20,
    switch_round: int = 50,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    buffers: Buffers = "keep",
    weights: Weights | None = None,
) -> Strategy:
    """Build post-local SGD: mini-batch SGD in a first phase, and local SGD afterward.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round after the switch.
        switch_round: Number of rounds in the first phase, each of which has one local step.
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
        period=SwitchPeriod(before=1, after=period, at=switch_round),
        mixing=WeightedMean(weights),
    )
