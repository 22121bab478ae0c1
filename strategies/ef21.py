"""EF21: each client corrects the server's estimate of its gradient by a compressed difference.

g_i <- g_i + C(gradient - g_i), and the model steps along the mean of the g_i. With a contractive
compressor, such as top-k, it converges without a bound on the difference between clients.

    Richtarik, Sokolov, Fatkhullin. EF21: A New, Simpler, Theoretically Better, and Practically
    Faster Error Feedback. 2021. https://arxiv.org/abs/2106.05203

Paper symbol -> name here: gamma -> lr, C -> uplink, -g_i -> the uplink's shift, -g -> the state of
the mixing. The method has one local step, and g_i begins as C(gradient). An unbiased compressor is
scaled by 1 / (1 + omega), which makes it contractive.

Differences from the paper: it has no momentum. Here each client compresses its own, which averages
the noise of small batches.
"""

from fedlocal.slots import Compressor, Rate
from fedlocal.slots.compress import Contractive, TopK
from fedlocal.slots.compress.shifted import Shifted, without_feedback
from fedlocal.slots.compress.whole_first import FirstMessage, WholeFirstUplink, is_whole
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing.shifted_mean import ShiftedMean
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy


def ef21(
    lr: float | Rate = 0.1,
    uplink: Compressor = TopK(0.01),
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    first_message: FirstMessage = "compressed",
) -> Strategy:
    """Return EF21; the shift takes the place of error feedback around `uplink`.

    With `first_message="whole"` g_i begins as the gradient itself.
    """
    shifted = WholeFirstUplink if is_whole(first_message) else Shifted
    link = shifted(Contractive(without_feedback(uplink)), 1.0)
    inner = sgd(lr, "keep", momentum, nesterov, weight_decay)
    return Strategy(inner, ConstantPeriod(1), uplink=link, mixing=ShiftedMean(link))
