"""AdaComm: local SGD that takes fewer local steps per round as the training loss falls.

A long period (many local steps per round) makes fast progress in wall-clock time while the loss is
high. Later, the disagreement between the clients dominates the error, and a short period reduces
that disagreement. After every block of training, the period is recomputed from the ratio of the
current loss to the first loss.

    Wang, Joshi. Adaptive Communication Strategies to Achieve the Best Error-Runtime Trade-off in
    Local-Update SGD. 2019. https://arxiv.org/abs/1810.08313

Paper symbol -> name here: tau_0 -> initial_period, gamma -> gamma, T_0 -> block (measured in
`unit`), F -> `loss`, eta -> lr, the power of eta_0 / eta_l -> exponent.

The rule is implemented by `fedlocal.slots.period.AdaComm`, which any strategy may use as its
period.

Differences from the paper:

- F_0 and F_l are the clients' mean training losses in the first round and in the last round of a
  block, so no evaluation is needed. `loss=train_loss` uses the paper's loss.
- Blocks are counted from the end of the first round.
"""

from typing import Literal

from fedlocal.slots import Rate
from fedlocal.slots.inner import Buffers, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import AdaComm
from fedlocal.slots.strategy import Strategy


def adacomm(
    lr: float | Rate = 0.1,
    initial_period: int = 20,
    gamma: float = 0.5,
    exponent: int = 1,
    block: float = 10.0,
    unit: Literal["rounds", "seconds"] = "rounds",
    loss: Literal["local_loss", "train_loss"] = "local_loss",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    buffers: Buffers = "keep",
    weights: Weights | None = None,
) -> Strategy:
    """Return AdaComm, local SGD that adapts the number of local steps to the training loss.

    After each block, the period (the number of local steps per round) becomes
    `ceil(initial_period * sqrt((first_lr / lr)**exponent * loss / first_loss))`.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        initial_period: Number of local steps per round in the first block.
        gamma: Factor in (0, 1) by which the period is multiplied if the formula would not shorten
            it. The factor is not applied after a change of the learning rate, unless `exponent` is
            0.
        exponent: Exponent of the ratio of learning rates in the formula: 1, 3, or 0 to ignore the
            learning rate.
        block: Minimum time between two updates of the period, measured in `unit`.
        unit: Unit of `block`: "rounds", or "seconds" of simulated time.
        loss: Loss that drives the period. "local_loss" is the clients' mean loss in their local
            steps, which is known in every round. "train_loss" is known only in rounds with an
            evaluation.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        buffers: What happens to the clients' momentum buffers after each round: "keep" them,
            "reset" them to zero, or "average" them over the clients.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, buffers, momentum, nesterov, weight_decay),
        period=AdaComm(initial_period, gamma, exponent, block, unit, loss),
        mixing=WeightedMean(weights),
    )
