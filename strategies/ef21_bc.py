"""EF21-BC: EF21 in both directions.

The server has the mean of the clients' estimates, as in `ef21`, and broadcasts the compressed
difference between it and a common estimate g. Everybody steps along g.

    Fatkhullin, Sokolov, Gorbunov, Li, Richtarik. EF21 with Bells & Whistles: Six Algorithmic
    Extensions of Modern Error Feedback. JMLR 2025. https://arxiv.org/abs/2110.03294

Paper symbol -> name here: gamma -> lr, C_w -> uplink, C_M -> downlink, -g -> the downlink's shift.
By default all estimates begin at zero, so the first ones are compressed, too.

Differences from the paper: a broadcast also holds the step size. Momentum is as in `ef21`.
"""

from dataclasses import replace

from fedlocal.slots import Compressor, Rate
from fedlocal.slots.compress import Contractive, TopK
from fedlocal.slots.compress.shifted import ShiftedBroadcast, without_feedback
from fedlocal.slots.compress.whole_first import FirstMessage, WholeFirstBroadcast, is_whole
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
) -> Strategy:
    """Return EF21-BC; shifts take the place of error feedback around both compressors.

    `first_message="whole"` sends the first gradient uncompressed both ways, as the authors' code.
    """
    shifted = WholeFirstBroadcast if is_whole(first_message) else ShiftedBroadcast
    link = shifted(Contractive(without_feedback(downlink)), 1.0)
    one_way = ef21(lr, uplink, momentum, nesterov, weight_decay, first_message)
    return replace(one_way, downlink=link)
