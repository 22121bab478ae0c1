"""FedVARP: the server stores each client's last update to reduce the variance of client sampling.

The server's step is the mean of all stored updates, plus the cohort's mean difference between the
new update and the stored update. As in SAGA, this estimate is unbiased. The clients do exactly what
they do in FedAvg.

    Jhunjhunwala, Sharma, Nagarkatti, Joshi. FedVARP: Tackling the Variance Due to Partial Client
    Participation in Federated Learning. 2022. https://arxiv.org/abs/2207.14130

Paper symbol -> name here: eta_c -> lr, eta_s -> server_lr, tau -> period, -tau y_i -> last, -tau
times the mean of the y_i -> mean.

The server stores one model-sized vector for each client that has participated; `spill` offloads
these vectors to disk. All clients have the same aggregation weight. A round in which no update
arrives changes nothing.
"""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.slots import Guarantee, Period, Rate, Round
from fedlocal.slots.capabilities import WeighsExamples
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.base import Weighted
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import weighted_mean


class LastUpdates(NamedTuple):
    """The updates that `RememberedMean` stores, each divided by its round's learning rate.

    Attributes:
        last: Each client's last update, [P]; zeros before its first round.
        mean: Mean of these updates over all clients, [P].
    """

    last: ClientTable
    mean: Tensor


@dataclass(frozen=True)
class RememberedMean(Weighted, WeighsExamples):
    """An aggregation rule that averages the latest update of every client, even of absent clients.

    The server stores these updates, and rescales them to the current learning rate.

    Attributes:
        unbiased: If True (FedVARP), the step is the mean of all previously stored updates plus the
            participants' mean difference between new and stored update, as in SAGA. If False
            (MIFA), the step is the mean of all stored updates after the new ones are stored.
    """

    unbiased: bool

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Break `PLAIN_MEAN`: the aggregate is not the plain mean of the updates."""
        return super().breaks - {Guarantee.AVERAGING_SERVER}

    def init(self, x: Tensor, num_clients: int) -> LastUpdates:
        zeros = torch.zeros_like(x)
        return LastUpdates(ClientTable.of(zeros, num_clients), zeros)

    def mix(
        self, state: LastUpdates, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, LastUpdates]:
        ids = clients.cpu().numpy()
        count = len(state.last)
        if ids.max() >= count:
            raise ValueError(
                f"{self} remembers the {count} clients of the first round, and another has joined;"
                " let the server wait for all of them (min_available_nodes)"
            )
        last = state.last.take(ids)
        # Steps at learning rate 0 reveal no gradient.
        latest = torch.where(info.lr > 0, received / info.lr, last)
        differences = latest - last
        if self.weights == "uniform":
            mean = state.mean + differences.sum(0) / count
        else:
            mean = state.mean + info.fraction * weighted_mean(differences, info.weights)
        # The server multiplies the update by `scale`, which must affect only the cohort's term.
        direction = (state.mean if self.unbiased else mean) / info.scale
        if self.unbiased:
            direction = direction + weighted_mean(differences, info.weights)
        return (info.lr * direction).unsqueeze(0), LastUpdates(state.last.put(ids, latest), mean)


def fedvarp(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    server_lr: float = 1.0,
    epochs: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Build FedVARP: FedAvg with server-side variance reduction for partial participation.

    The server stores the last update of every client and uses these updates as in SAGA.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        server_lr: Learning rate of the server, > 0. With 1 and full participation, the method is
            FedAvg.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=RememberedMean(unbiased=True, weights=weights),
        outer=OuterSGD(server_lr),
    )
