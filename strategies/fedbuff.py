"""FedBuff: buffered asynchronous aggregation, with one server step per `buffer_size` updates.

No client waits for another client. When an update arrives, the server adds the update to a buffer,
and the client reads the latest global model and starts training again. An update is weighted by 1 /
sqrt(1 + staleness), where the staleness is the number of steps that the server has taken since the
client read the global model.

    Nguyen, Malik, Zhan, Yousefpour, Rabbat, Malek, Huba. Federated Learning with Buffered
    Asynchronous Aggregation. 2022. https://arxiv.org/abs/2106.06639

Paper symbol -> name here: K -> buffer_size, eta_g -> server_lr, eta_l -> lr, Q -> period,
tau_i -> `Round.staleness`, M (the number of clients that train concurrently) -> concurrency.

If `buffer_size` equals the number of clients and the clients are equally fast, the method is FedAvg
with uniform weights.

The server averages the buffer, whereas FLSim sums it by default. Multiply a server learning rate
from FLSim by `buffer_size`; docs/evidence/differences.md gives the further factor for its
staleness weights.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Mixing, Period, Rate, Round, Timing
from fedlocal.slots.capabilities import LimitsConcurrency
from fedlocal.slots.inner import sgd
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.trees import Tree


class UpdateBuffer(NamedTuple):
    """Server state of `BufferedMean`: the updates that wait to be applied.

    Attributes:
        total: Weighted sum of the updates since the server's last step, [P].
        changes: Number of these updates, [].
    """

    total: Tensor
    changes: Tensor


@dataclass(frozen=True)
class BufferedMean(Mixing):
    """FedBuff's aggregation rule, which collects `size` client updates and applies their mean.

    Each update is scaled by 1 / sqrt(1 + staleness), where the staleness is the number of server
    steps since the client read the global model.
    """

    size: int

    def __post_init__(self) -> None:
        """Raise ValueError unless size is a positive whole number."""
        check_integer("buffer_size", self.size, 1)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require a lossless downlink: each client reads its own version of the global model."""
        return frozenset({Guarantee.LOSSLESS_DOWNLINK})

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Break `PLAIN_MEAN`: the aggregate is not the plain mean of the updates."""
        return frozenset({Guarantee.PLAIN_MEAN})

    def init(self, x: Tensor, num_clients: int) -> UpdateBuffer:
        return UpdateBuffer(torch.zeros_like(x), torch.zeros((), dtype=torch.int64).to(x.device))

    def mix(
        self, state: UpdateBuffer, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor | None, Tree]:
        weights = (1 + info.staleness) ** -0.5
        total = state.total + weights @ received
        count = state.changes + len(received)
        if count < self.size:
            return None, UpdateBuffer(total, count)
        return (total / count).unsqueeze(0), self.init(total, 0)


@dataclass(frozen=True)
class _LimitedBufferedMean(BufferedMean, LimitsConcurrency):
    """`BufferedMean`, while only `concurrency` clients train at once."""

    concurrency: int

    def __post_init__(self) -> None:
        """Raise ValueError unless both numbers are positive and whole."""
        super().__post_init__()
        check_integer("concurrency", self.concurrency, 1)


def fedbuff(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    buffer_size: int = 10,
    server_lr: float = 1.0,
    server_momentum: float = 0.0,
    epochs: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    concurrency: int | None = None,
) -> Strategy:
    """Return FedBuff, in which the server buffers asynchronous updates and applies their mean.

    Stale updates are down-weighted. One round of the run consists of as many arrivals of updates as
    there are clients.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per update of a client, or a schedule of them.
        buffer_size: Number of updates that the server collects before it takes a step.
        server_lr: Learning rate of the server's SGD.
        server_momentum: Momentum of the server's SGD, in [0, 1).
        epochs: Number of local epochs per update of a client, which overrides `period`. With None,
            the clients take `period` steps.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        concurrency: Number of clients that train at once; None for all. A client that has finished
            is replaced by a random idle one.
    """
    if concurrency is None:
        mixing = BufferedMean(buffer_size)
    else:
        mixing = _LimitedBufferedMean(buffer_size, concurrency)
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=mixing,
        outer=OuterSGD(server_lr, server_momentum),
        timing=Timing.ASYNCHRONOUS,
    )
