"""CoCoD-SGD: local SGD that overlaps model averaging with the clients' computation.

During a round, the models from which the clients started that round are averaged. At the end of the
round, each client continues from that mean plus its own update. The clients' models therefore
differ by at most the updates of one round.

    Shen, Xu, Liu, Liang, Cheng. Faster Distributed Deep Net Training: Computation and Communication
    Decoupled Stochastic Gradient Descent. 2019. https://arxiv.org/abs/1906.12043

Paper symbol -> name here: tau (k) -> period, x_i -> start, mean of the x_i -> anchor (the global
model), a client's update over the round -> progress.

Differences from the paper:

- The first message is sent before the first local step, and contains x_0.
- The compression error of a lossy uplink stays in the client's update, so the mean model still
  moves by the mean update. Error feedback would add that error a second time, so a compressor with
  error feedback is rejected.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from torch import Tensor, zeros_like

from fedlocal.slots import (
    Compressor,
    Period,
    Rate,
    ReadsSums,
    Round,
    SendsStartModel,
    Switches,
    Timing,
)
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import OwnModels, Weights
from fedlocal.slots.mixing.base import Weighted
from fedlocal.slots.mixing.gossip import build_gossip_compressor
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree, weighted_mean


class LastLocalUpdate(NamedTuple):
    """A client's update of the last round, which it adds to the next mean model.

    Attributes:
        progress: Model at the end of the last round minus the transmitted model at its start, [P].
    """

    progress: Tensor


@dataclass(frozen=True)
class MeanOfStarts(Weighted, OwnModels, ReadsSums, SendsStartModel, Elementwise):
    """CoCoD-SGD's aggregation rule, which averages the models from which clients started a round.

    The averaging can therefore overlap with the local steps. Each client starts the next round from
    this mean plus its own local update.
    """

    switches: ClassVar[Switches] = Switches(waits=False)

    def memory(self, x: Tensor) -> LastLocalUpdate:
        return LastLocalUpdate(zeros_like(x))

    def begin(self, memory: LastLocalUpdate, incoming: Tensor) -> tuple[Tensor, Tensor]:
        return incoming + memory.progress, incoming

    def transmitted_model(self, start: Tensor, x: Tensor) -> Tensor:
        return start

    def end(self, memory: LastLocalUpdate, x: Tensor, public_copy: Tensor) -> LastLocalUpdate:
        return LastLocalUpdate(x - public_copy)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        return weighted_mean(received, info.weights).unsqueeze(0), state


def cocod_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    uplink: Compressor = Identity(),
    weights: Weights | None = None,
) -> Strategy:
    """Return CoCoD-SGD, which averages the round's initial models while the clients compute.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        uplink: Compressor of the updates that the clients upload. The default does not compress. A
            compressor with error feedback is rejected.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(period),
        uplink=build_gossip_compressor(uplink),
        mixing=MeanOfStarts(weights=weights),
        timing=Timing.OVERLAPPED,
    )
