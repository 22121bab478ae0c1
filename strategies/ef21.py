"""EF21: each client updates the server's estimate of its gradient with a compressed difference.

The estimate of client i is updated as g_i <- g_i + C(gradient - g_i), and the global model steps
along the mean of the g_i. With a contractive compressor, such as top-k, EF21 converges without a
bound on the heterogeneity of the clients.

    Richtarik, Sokolov, Fatkhullin. EF21: A New, Simpler, Theoretically Better, and Practically
    Faster Error Feedback. 2021. https://arxiv.org/abs/2106.05203

Paper symbol -> name here: gamma -> lr, C -> uplink, -g_i -> the uplink's shift, -g -> the state of
the aggregation rule (`mixing`).

The method takes one local step per round, and by default g_i starts as C(gradient). An unbiased
compressor is scaled by 1 / (1 + omega), where omega is its relative variance, to make it
contractive.

Differences from the paper: the paper has no momentum. With `momentum`, each client here compresses
its momentum instead of its gradient, which averages out the noise of small batches.
"""

from fedlocal.slots import Compressor, Rate
from fedlocal.slots.compress import Contractive, TopK
from fedlocal.slots.compress.shifted import (
    FirstMessage,
    Shifted,
    WholeFirstUplink,
    is_first_uncompressed,
    strip_error_feedback,
)
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.server_steps import ShiftedMean
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy


def ef21(
    lr: float | Rate = 0.1,
    uplink: Compressor = TopK(0.01),
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    first_message: FirstMessage = "compressed",
    weights: Weights | None = None,
) -> Strategy:
    """Return EF21, which sends compressed gradient differences and takes one step per round.

    The server keeps an estimate of each client's gradient. The client uploads the compressed
    difference between its gradient and that estimate.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        uplink: Compressor of the clients' uploads. EF21's gradient estimate replaces the
            compressor's ordinary error feedback.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        first_message: "compressed" compresses the first gradient like every later message. "whole"
            sends the first gradient uncompressed, so that the estimate starts as the exact
            gradient.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    shifted = WholeFirstUplink if is_first_uncompressed(first_message) else Shifted
    link = shifted(Contractive(strip_error_feedback(uplink)), 1.0)
    inner = sgd(lr, "keep", momentum, nesterov, weight_decay)
    mixing = ShiftedMean(link, weights=weights)
    return Strategy(inner, ConstantPeriod(1), uplink=link, mixing=mixing)
