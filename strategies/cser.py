"""CSER: compressed SGD with error reset, in which clients apply their compression error locally.

With error feedback, the compression error of a message is delayed until the next message. In CSER,
a client continues from the global model plus its own error, so its local model has taken the full
step. The clients' models drift apart, so every `reset_period` rounds a second message synchronizes
the errors.

    Xie, Zheng, Koyejo, Gupta, Li, Lin. CSER: Communication-efficient SGD with Error Reset. 2020.
    https://arxiv.org/abs/2007.13221

Paper symbol -> name here: C_1 -> reset, C_2 -> uplink, H -> reset_period, e_i -> error,
x_i -> anchor (the global model) + e_i, eta -> lr. Evaluation uses the mean of the x_i.

Differences from the paper:

- With period > 1, the update of all local steps replaces the gradient step.
- Momentum is applied on the clients. By default it is Nesterov momentum, as in the paper's M-CSER.
- An unbiased compressor is scaled by 1 / (1 + omega), where omega is its relative variance, to make
  it contractive.
- This is a variant with a dense broadcast, so its bytes are not those of the paper, whose workers
  all-reduce compressed vectors.
- Between resets, a client compresses only its new update. The authors' code averages a block of the
  models, which includes the accumulated error.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Guarantee, Period, Rate
from fedlocal.slots.compress import Contractive, ErrorReset, RandomK, TopK
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


class LocalError(NamedTuple):
    """The accumulated compression error that a client keeps between rounds.

    Attributes:
        error: e_i, the difference between the client's model and the global model, [P].
    """

    error: Tensor


@dataclass(frozen=True)
class Bifurcated(WeightedMean):
    """CSER's aggregation rule, in which each client keeps its compression error in its model.

    The server averages the compressed updates. Each client starts the next round from the global
    model plus the accumulated part of its own updates that compression has dropped.
    """

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require full participation; otherwise the mean of all models does not follow SGD."""
        return super().requires | {Guarantee.FULL_PARTICIPATION}

    def memory(self, x: Tensor) -> LocalError:
        return LocalError(torch.zeros_like(x))

    def begin(self, memory: LocalError, incoming: Tensor) -> tuple[Tensor, Tensor]:
        start = incoming + memory.error
        return start, start

    def end(self, memory: LocalError, x: Tensor, public_copy: Tensor) -> LocalError:
        # public_copy = start + decoded message, so x - public_copy is the error of this exchange.
        return LocalError(memory.error + (x - public_copy))


def cser(
    lr: float | Rate = 0.1,
    period: int | Period = 1,
    reset_period: int = 4,
    uplink: Compressor = RandomK(0.01),
    reset: Compressor = TopK(0.1),
    momentum: float = 0.0,
    nesterov: bool = True,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Return CSER, in which clients keep their compression error in their local models.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them. The paper takes one step.
        reset_period: Number of rounds between two error resets, which synchronize the clients'
            accumulated compression errors.
        uplink: Compressor of the update in every round (the paper's C_2), without error feedback.
        reset: Compressor of the accumulated error at a reset (the paper's C_1), without error
            feedback.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum. It has no effect if `momentum` is 0.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov and momentum != 0, weight_decay),
        period=period_of(period),
        uplink=ErrorReset(Contractive(uplink), Contractive(reset), reset_period),
        mixing=Bifurcated(weights),
    )
