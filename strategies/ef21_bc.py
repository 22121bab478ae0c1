"""EF21-BC: EF21 with bidirectional compression, on both the uplink and the downlink.

As in `ef21`, the server holds the mean of the clients' gradient estimates. The server broadcasts
the compressed difference between that mean and a common estimate g. The server and all clients step
along g.

    Fatkhullin, Sokolov, Gorbunov, Li, Richtarik. EF21 with Bells & Whistles: Six Algorithmic
    Extensions of Modern Error Feedback. JMLR 2025. https://arxiv.org/abs/2110.03294

Paper symbol -> name here: gamma -> lr, C_w -> uplink, C_M -> downlink, -g -> the downlink's shift.

By default, all estimates start at zero, so the first messages are also compressed.

Differences from the paper:

- A broadcast also contains the learning rate.
- With `momentum`, each client compresses its momentum instead of its gradient, as in `ef21`.
"""

from dataclasses import replace

from fedlocal.slots import Compressor, Rate
from fedlocal.slots.compress import Contractive, TopK
from fedlocal.slots.compress.shifted import (
    FirstMessage,
    ShiftedBroadcast,
    WholeFirstBroadcast,
    is_first_uncompressed,
    strip_error_feedback,
)
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy

from .ef21 import ef21


def ef21_bc(
    lr: float | Rate = 0.1,
    uplink: Compressor = TopK(0.01),
    downlink: Compressor = TopK(0.01),
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    first_message: FirstMessage = "compressed",
    weights: Weights | None = None,
) -> Strategy:
    """Return EF21-BC, which sends compressed gradient differences in both directions.

    Each round has one local step. On each link, the sender and the receiver keep a gradient
    estimate, which replaces the compressor's ordinary error feedback.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        uplink: Compressor of the clients' uploads.
        downlink: Compressor of the server's broadcast.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        first_message: "compressed" compresses the first gradient like every later message. "whole"
            sends the first gradient uncompressed in both directions, as the authors' code does.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    shifted = WholeFirstBroadcast if is_first_uncompressed(first_message) else ShiftedBroadcast
    link = shifted(Contractive(strip_error_feedback(downlink)), 1.0)
    one_way = ef21(lr, uplink, momentum, nesterov, weight_decay, first_message, weights)
    return replace(one_way, downlink=link)
