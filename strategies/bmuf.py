"""BMUF: blockwise model-update filtering, which applies server momentum to the mean update.

The clients train locally on one block of data (one round), and the server averages their models.
The server treats the change of the mean model as an update, and smooths the updates with momentum
across blocks. Classical block momentum broadcasts the resulting model. The Nesterov variant
broadcasts the model one momentum step ahead.

    Chen, Huo. Scalable Training of Deep Learning Machines by Incremental Block Training with
    Intra-Block Parallel Optimization and Blockwise Model-Update Filtering. ICASSP 2016.
    https://doi.org/10.1109/ICASSP.2016.7472805

Paper symbol -> name here: zeta -> block_lr, eta -> block_momentum, Delta_t -> update, W_g -> anchor
(the global model). The authors suggest zeta = 1 and eta = 1 - 1 / K for K clients.

Unlike SlowMo, BMUF does not divide the update by the learning rate: when `lr` drops, the momentum
keeps the scale of the old learning rate. Evaluation uses the broadcast model W_g. `nesterov`
applies to the block momentum. The clients' momentum is `local_momentum`, and by default its buffer
starts every round at zero.

The Nesterov variant undoes its look-ahead before the next block step, whereas fairseq retains it.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import OuterOptimiser, Period, Rate, Round
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.inner.base import Buffers
from fedlocal.slots.inner.sgd import check_momentum, check_nesterov, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.outer.base import RoundMomentum
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number


class BlockState(NamedTuple):
    """State of the server optimizer `BlockMomentum`.

    The shape [A, P] stands for A server models (usually one) of P parameters each.

    Attributes:
        update: Momentum buffer: the filtered model update of the last round (Delta_t), [A, P].
    """

    update: RoundMomentum


@dataclass(frozen=True)
class BlockMomentum(OuterOptimiser, Elementwise):
    """A server optimizer that applies block momentum to each round's mean update.

    Delta <- eta Delta + zeta (after - before), where before is the global model, and after is the
    mean of the clients' models. The global model moves by Delta; with `nesterov` it moves by
    Delta + eta (Delta - previous Delta).

    Attributes:
        block_lr: Server learning rate (zeta).
        block_momentum: Server momentum (eta), in [0, 1).
        nesterov: Whether the global model looks one momentum step ahead.
    """

    block_lr: float = 1.0
    block_momentum: float = 0.9
    nesterov: bool = False

    def __post_init__(self) -> None:
        """Raise ValueError unless 0 <= block_momentum < 1 and block_lr > 0."""
        check_momentum("block_momentum", self.block_momentum)
        check_nesterov("block_momentum", self.block_momentum, self.nesterov)
        check_number("block_lr", self.block_lr, "; 1 is usual", above=0)

    def init(self, anchor: Tensor) -> BlockState:
        return BlockState(torch.zeros_like(anchor))

    def step(
        self, pseudo_grad: Tensor, state: BlockState, info: Round
    ) -> tuple[Tensor, BlockState]:
        update = self.block_momentum * state.update - self.block_lr * pseudo_grad
        # W_g(t) = W(t) + eta Delta_t, so its move is Delta_t + eta (Delta_t - Delta_{t-1}).
        nesterov_update = update + self.block_momentum * (update - state.update)
        return nesterov_update if self.nesterov else update, BlockState(update)


def bmuf(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    block_lr: float = 1.0,
    block_momentum: float = 0.9,
    nesterov: bool = False,
    local_momentum: float = 0.0,
    local_nesterov: bool = False,
    weight_decay: float = 0.0,
    buffers: Buffers = "reset",
    weights: Weights | None = None,
) -> Strategy:
    """Return BMUF, local SGD with block momentum on the server. A block is one round.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        block_lr: Server learning rate, which scales the change of the mean model. With 1, the
            change is not scaled.
        block_momentum: Server momentum, in [0, 1). The authors suggest 1 - 1 / K for K clients.
        nesterov: Whether the server uses Nesterov block momentum instead of classical block
            momentum.
        local_momentum: Momentum of the clients' SGD.
        local_nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        buffers: What happens to the clients' momentum buffers after each round: "keep" them,
            "reset" them to zero, or "average" them over the clients.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, buffers, local_momentum, local_nesterov, weight_decay),
        period=period_of(period),
        mixing=WeightedMean(weights),
        outer=BlockMomentum(block_lr, block_momentum, nesterov),
    )
