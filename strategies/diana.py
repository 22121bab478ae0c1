"""DIANA: clients compress the difference between their gradient and a learned shift.

Each client's shift h_i learns the client's gradient g_i. The server's gradient estimate h + mean
C(g_i - h_i) is unbiased. The variance that compression adds to the estimate vanishes at the
optimum, even if the clients' own gradients do not vanish there.

    Mishchenko, Gorbunov, Takac, Richtarik. Distributed Learning with Compressed Gradient
    Differences. 2019. https://arxiv.org/abs/1901.09269
    Horvath, Kovalev, Mishchenko, Richtarik, Stich. Stochastic Distributed Learning with Gradient
    Quantization and Double-Variance Reduction. 2023. https://arxiv.org/abs/1904.05115

Paper symbol -> name here: gamma -> lr, Q -> uplink, -h_i -> the uplink's shift, -h -> the state of
the aggregation rule (`mixing`).

The method takes one local step per round, and the shifts start at zero.

Differences from the papers:

- This implementation has no proximal step, and weight decay is part of the gradient.
- Each client applies momentum before compression. The first paper applies momentum on the server.
"""

from fedlocal.slots import Compressor, Rate
from fedlocal.slots.compress import QSGD
from fedlocal.slots.compress.shifted import Shifted, unwrap_and_require_unbiased
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.server_steps import ShiftedMean
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy


def diana(
    lr: float | Rate = 0.1,
    uplink: Compressor = QSGD(16),
    alpha: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Return DIANA, which compresses gradient differences and takes one local step per round.

    Each client keeps a shift, a running estimate of its gradient, and uploads the compressed
    difference between its gradient and the shift.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        uplink: Compressor of the clients' uploads. It must be unbiased, like QSGD or random-k.
        alpha: Learning rate of the shifts, in (0, 1]. None means 1 / (1 + omega), where omega is
            the relative variance of the compressor.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    link = Shifted(unwrap_and_require_unbiased("diana", uplink), alpha)
    inner = sgd(lr, "keep", momentum, nesterov, weight_decay)
    mixing = ShiftedMean(link, weights=weights)
    return Strategy(inner, ConstantPeriod(1), uplink=link, mixing=mixing)
