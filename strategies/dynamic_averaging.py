"""Dynamic averaging: average the models only when one has drifted too far from the last average.

Every `period` local steps, each client compares its model with the last average. If all squared
distances are within the threshold, the clients send only a flag. If any distance exceeds the
threshold (an alarm), all clients send their models and continue from the new average.

    Kamp, Adilova, Sicking, Hüger, Schlicht, Wirtz, Wrobel. Efficient Decentralized Deep Learning
    by Dynamic Model Averaging. 2018. https://arxiv.org/abs/1807.03210

Paper symbol -> name here: b -> period, Delta -> threshold, r -> reference, |f - r|^2 >
Delta -> alarm.

Differences from the paper: an alarm always averages all models, whereas the paper first tries to
balance a subset of the clients.

In this simulation, the server sees every model in every round and decides on behalf of the clients.
The byte counts nevertheless follow the protocol:

- Each client within the threshold sends a flag, and each other client sends its model.
- After an alarm, the server also sends a request to each client within the threshold, and that
  client replies with its model.

The simulated clock counts the bytes of this second exchange, but no extra latency. Flower's rounds
have no second exchange, so the strategy is rejected on Flower.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots import Guarantee, MessageCounts, Period, Rate, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import OwnModels
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number


class DynamicState(NamedTuple):
    """Server state of `AverageOnAlarm`: the last average and the last drift check.

    Attributes:
        reference: r, the last average, [P].
        alarms: 1 for each client that exceeded the threshold at the last check, [K].
        averaged: Whether the last check led to an average, 0 or 1, [].
    """

    reference: Tensor
    alarms: Tensor
    averaged: Tensor


@dataclass(frozen=True)
class AverageOnAlarm(OwnModels):
    """An aggregation rule that averages the models only when a client has drifted too far.

    All models become their mean if |x_i - r|^2 exceeds `threshold` for any client i, where x_i is
    the client's model, and r is the last average.
    """

    threshold: float
    polls: ClassVar[bool] = True
    batched_fields: ClassVar[tuple[str, ...]] = ("threshold",)

    def __post_init__(self) -> None:
        """Raise ValueError if threshold is negative."""
        advice = "; 0 always averages, inf never does"
        check_number("threshold", self.threshold, advice, least=0, infinite=True)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require a lossless uplink: models are sent exactly or not at all."""
        return super().requires | {Guarantee.LOSSLESS_UPLINK}

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.repeat(num_clients, 1)

    def init(self, x: Tensor, num_clients: int) -> DynamicState:
        # All clients hold the first model, as after an average.
        return DynamicState(x, x.new_zeros(num_clients), x.new_ones(()))

    def message_counts(self, before: DynamicState, after: DynamicState) -> MessageCounts:
        within_threshold = 1 - after.alarms.long().cpu().numpy()
        averaged = int(after.averaged)
        just_averaged = int(before.averaged)
        return MessageCounts(
            flags_up=within_threshold,
            models_up=np.full_like(within_threshold, averaged),
            flags_down=1 - just_averaged + averaged * within_threshold,
            models_down=np.full_like(within_threshold, just_averaged),
        )

    def mix(
        self, state: DynamicState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, DynamicState]:
        models = anchor.index_add(0, clients, received)
        alarms = ((models - state.reference) ** 2).sum(1) > self.threshold
        averaged = alarms.any()
        mean = models.mean(0)
        move = torch.where(averaged, mean, models) - anchor
        reference = torch.where(averaged, mean, state.reference)
        return move, DynamicState(reference, alarms.to(anchor), averaged.to(anchor))


def dynamic_averaging(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    threshold: float = 0.3,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return local SGD that averages the models only when a client has drifted too far.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps between two checks of the drift, or a schedule of them.
        threshold: Largest squared distance between a client's model and the last average that does
            not trigger averaging. With 0 the models are always averaged, and with inf they never
            are.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(period),
        mixing=AverageOnAlarm(threshold),
    )
