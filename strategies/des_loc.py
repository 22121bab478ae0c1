"""DES-LOC: Local Adam whose moments are averaged less often than the models.

Moments change slowly, the second more so than the first. So each has a longer period of its own,
and the default sends half the bytes of `local_adam`.

A client may divide the mean of the first moments by a second moment of its own, which is 0 where
it has had no gradient. Only `eps` bounds that step: with 1e-8, runs on unlike data diverge.

    Iacob, Sani, Safaryan, Giampouras, Horvath, Jovanovic, Kurmanji, Aleksandrov, Shen, Qiu, Lane.
    DES-LOC: Desynced Low Communication Adaptive Optimizers for Foundation Models. ICLR 2026.
    https://arxiv.org/abs/2505.22549

Paper symbol -> name here: K_x -> period, K_u / K_x -> first_every, K_v / K_x -> second_every,
beta_1 and beta_2 -> betas. With 1 for both it is `local_adam`. The momentum is the first of
`betas`, so `momentum` and `nesterov` are refused.

Differences from the paper: K_u and K_v are multiples of K_x. Steps are those of `local_adam`, and
the first of a round takes its gradient at the mean model, not at the client's last one.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner.adamw import AdamW, Decayed, decaying
from fedlocal.slots.inner.desynced import Desynced
from fedlocal.slots.inner.sgd import check_without
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_whole


def des_loc(
    lr: float | Rate = 1e-3,
    period: int | Period = 20,
    first_every: int = 3,
    second_every: int = 6,
    betas: tuple[float, float] = (0.9, 0.999),
    eps: float = 1e-4,
    weight_decay: float = 0.0,
    decayed: Decayed = "all",
    weights: Weights = "uniform",
    momentum: float = 0.0,
    nesterov: bool = False,
) -> Strategy:
    """Return DES-LOC with `period` local steps per round.

    The first moment is averaged after every `first_every` rounds, the second after every
    `second_every`. The other options are those of `local_adam`.
    """
    reason = "Adam's is the first of betas. Set that"
    check_without("des_loc", reason, momentum=momentum, nesterov=nesterov)
    check_whole("first_every", first_every, 1, "; it counts rounds, and the paper takes 3")
    check_whole("second_every", second_every, 1, "; it counts rounds, and the paper takes 6")
    adam = decaying(AdamW(lr, "keep", (betas[0], betas[1]), eps, weight_decay), decayed)
    # The count of steps goes with the second moment, whose bias lasts longer.
    inner = Desynced(adam, (first_every, second_every, second_every))
    return Strategy(inner=inner, period=period_of(period), mixing=WeightedMean(weights))
