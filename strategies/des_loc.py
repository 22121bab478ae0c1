"""DES-LOC: Local Adam that averages the optimizer's moments less often than the models.

Adam's moments change slowly, and the second moment changes more slowly than the first. Each moment
therefore has its own, longer synchronization period. With the defaults, DES-LOC sends half as many
bytes as `local_adam`.

A client may divide the averaged first moment by its own second moment, which is 0 for a parameter
that has had no gradient on that client. Only `eps` bounds such a step: with eps = 1e-8, runs on
non-IID data diverge.

    Iacob, Sani, Safaryan, Giampouras, Horvath, Jovanovic, Kurmanji, Aleksandrov, Shen, Qiu, Lane.
    DES-LOC: Desynced Low Communication Adaptive Optimizers for Foundation Models. ICLR 2026.
    https://arxiv.org/abs/2505.22549

Paper symbol -> name here: K_x -> period, K_u / K_x -> first_every, K_v / K_x -> second_every,
beta_1 and beta_2 -> betas.

With first_every = second_every = 1, the method is `local_adam`. Adam's momentum is the first of
`betas`, so setting `momentum` or `nesterov` raises an error.

Differences from the paper:

- K_u and K_v are multiples of K_x.
- The local steps are those of `local_adam`. The first step of a round takes its gradient at the
  averaged model, not at the client's last local model.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner.adamw import AdamW, DecayedParameters, restrict_weight_decay
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.inner.wrappers import Desynced
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer


def des_loc(
    lr: float | Rate = 1e-3,
    period: int | Period = 20,
    first_every: int = 3,
    second_every: int = 6,
    betas: tuple[float, float] = (0.9, 0.999),
    eps: float = 1e-4,
    weight_decay: float = 0.0,
    decayed: DecayedParameters = "all",
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
) -> Strategy:
    """Return DES-LOC, local Adam with separate averaging periods for the model and each moment.

    Args:
        lr: Learning rate of the clients' Adam. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        first_every: Number of rounds between two averagings of Adam's first moment.
        second_every: Number of rounds between two averagings of Adam's second moment.
        betas: Decay rates of Adam's first and second moment estimates, each in [0, 1).
        eps: Term that is added to the square root of the second moment. With 1e-8, runs on non-IID
            data diverge, because a client's second moment may be 0.
        weight_decay: Decoupled weight decay of the clients' Adam, as in AdamW.
        decayed: Parameters to which weight decay applies: "all", or "matrices" to exclude biases
            and the gains of normalization layers.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Must be 0. Set the first of `betas` instead.
        nesterov: Must be False, because the clients do not use SGD.
    """
    reason = "Adam's momentum is the first of betas. Set betas instead"
    reject_unsupported_options("des_loc", reason, momentum=momentum, nesterov=nesterov)
    check_integer("first_every", first_every, 1, "; it counts rounds, and the paper uses 3")
    check_integer("second_every", second_every, 1, "; it counts rounds, and the paper uses 6")
    adam = restrict_weight_decay(
        AdamW(lr, "keep", (betas[0], betas[1]), eps, weight_decay), decayed
    )
    # The step count is averaged with the second moment, whose bias lasts longer.
    inner = Desynced(adam, (first_every, second_every, second_every))
    return Strategy(inner=inner, period=period_of(period), mixing=WeightedMean(weights))
