"""DIANA: clients compress the difference between their gradient and a shift that learns it.

The estimate h + mean C(g_i - h_i) of the gradient is unbiased. Its variance from compression
vanishes at the optimum, also where the clients' own gradients do not.

    Mishchenko, Gorbunov, Takac, Richtarik. Distributed Learning with Compressed Gradient
    Differences. 2019. https://arxiv.org/abs/1901.09269
    Horvath, Kovalev, Mishchenko, Richtarik, Stich. Stochastic Distributed Learning with Gradient
    Quantization and Double-Variance Reduction. 2023. https://arxiv.org/abs/1904.05115

Paper symbol -> name here: gamma -> lr, Q -> uplink, -h_i -> the uplink's shift, -h -> the state of
the mixing. The method has one local step, and the shifts begin at zero.

Differences from the papers: there is no proximal step, and weight decay is part of the gradient.
Momentum is that of each client, before compression; the first paper has it on the server.
"""

from fedlocal.slots import Compressor, Rate
from fedlocal.slots.compress import QSGD
from fedlocal.slots.compress.shifted import Shifted, unbiased
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing.shifted_mean import ShiftedMean
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy


def diana(
    lr: float | Rate = 0.1,
    uplink: Compressor = QSGD(16),
    alpha: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return DIANA with an unbiased `uplink`; shifts learn at `alpha`, or at 1 / (1 + omega)."""
    link = Shifted(unbiased("diana", uplink), alpha)
    inner = sgd(lr, "keep", momentum, nesterov, weight_decay)
    return Strategy(inner, ConstantPeriod(1), uplink=link, mixing=ShiftedMean(link))
