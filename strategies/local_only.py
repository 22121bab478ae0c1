"""Local-only training: the baseline in which every client trains alone and sends nothing.

A federated method should beat this baseline. In each round in which a client participates, the
client continues from its local model. The meaningful results are the metrics on the clients' own
examples (`evaluate.clients=true`). The test-set metrics score the average of the clients' weights,
which no client uses. If the model has personal parameters or running statistics, they are instead
the means of the scores of the clients' models.

The reports and broadcasts of an added correction are counted as messages to and from a server. The
simulated time includes the latency of empty messages. On Flower nodes the server stores the
clients' models, so the models are transmitted there, but these bytes are not counted.

    Yu, Bagdasaryan, Shmatikov. Salvaging Federated Learning by Local Adaptation. 2020.
    https://arxiv.org/abs/2002.04758 (compares with local training)
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Mixing, Period, Rate, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing.topology import build_links
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree

if TYPE_CHECKING:
    from fedlocal.slots.mixing.topology import Links


@dataclass(frozen=True)
class Alone(Mixing):
    """An aggregation rule that averages nothing, so that every client trains alone.

    The server stores one model per client, and adds only that client's updates to it.
    """

    suits_clients: ClassVar[bool] = True
    keeps_buffers: ClassVar[bool] = True

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also require lossless links: there are no messages to compress."""
        lossless = {Guarantee.LOSSLESS_UPLINK, Guarantee.LOSSLESS_DOWNLINK}
        return super().requires | lossless

    def links(self, round_index: int, num_clients: int) -> Links:
        nobody = np.zeros(0, dtype=np.int64)
        return build_links(num_clients, nobody, nobody)

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.repeat(num_clients, 1)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        return torch.zeros_like(anchor).index_copy(0, clients, received), state


def local_only(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    epochs: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build the local-only baseline: every client trains its own model without communication.

    Evaluate it on the clients' own examples, with `evaluate.clients=true`.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        momentum: Momentum of the clients' SGD. The momentum buffers are kept between rounds.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=Alone(),
    )
