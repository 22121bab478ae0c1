"""IFCA: clustered federated learning, in which each client trains the best of several models.

IFCA is for clients that form unknown clusters, each with its own task. In every round a client
receives all of the server's models and trains the model with the lowest loss on its training
examples. The client sends its update and its choice of model. The server averages the updates of
each model separately.

    Ghosh, Chung, Yin, Ramchandran. An Efficient Framework for Clustered Federated Learning. 2020.
    https://arxiv.org/abs/2006.04088

Paper symbol -> name here: k -> clusters, theta_j -> anchor[j], s_ij -> `Round.choices`.

Differences from the paper: randomly initialized models often end with all clients in one cluster.
By default, therefore, all models start from the same initial model. The server clusters the updates
of the first round by their direction, and the mean update of each cluster gives one model. The
first round needs enough local steps to separate the clusters, especially if clients in the same
cluster hold different classes. Set `spread` to initialize the models randomly instead.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, ReadsSums, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.mixing.regions import cluster_by_direction
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import compute_weighted_sums


class ClusterChoices(NamedTuple):
    """Server state of `ClusterMeans`: the cluster assignment of each client.

    Attributes:
        last: Index of the model that each client chose last, [K]; -1 before its first round.
    """

    last: Tensor


@dataclass(frozen=True)
class ClusterMeans(WeightedMean, ReadsSums):
    """An aggregation rule that averages the updates of each cluster's model separately.

    Each client chooses one of `clusters` models. A model that no client has chosen does not change.
    Evaluation uses the model that is the latest choice of the most clients.

    Attributes:
        clusters: Number of models on the server.
        spread: Relative scale of the noise with which all models but the first are initialized.
            None forms the models by clustering the updates of the first round.
        seed: Seed of that noise.
    """

    clusters: int = 2
    spread: float | None = None
    seed: int = 0
    suits_clients: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Raise ValueError for fewer than one cluster, or a spread that is not positive."""
        super().__post_init__()
        check_integer("clusters", self.clusters, 1, "; 1 is FedAvg")
        if self.spread is not None:
            advice = (
                "; models that start equal stay equal, and null clusters the first round's updates"
            )
            check_number("spread", self.spread, advice, above=0)

    @property
    def clients_choose(self) -> bool:
        """Whether each client chooses among several models, which needs more than one cluster."""
        return self.clusters > 1

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also require updates that are relative to the chosen model."""
        return super().requires | {Guarantee.FRESH_PUBLIC_COPY}

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Break the guarantees of a single global model, which most other components need."""
        several = {Guarantee.PLAIN_MEAN, Guarantee.AVERAGING_SERVER}
        return super().breaks | several if self.clients_choose else super().breaks

    def check_cohort(self, clients: int, dishonest: float) -> None:
        if self.spread is None and self.clusters > clients:
            raise ValueError(
                f"clusters={self.clusters} and {clients} clients in a round: the first round"
                f" builds each cluster's model from some of these clients; take at most {clients},"
                " or spread=0.1"
            )

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        if self.clusters > num_clients:
            raise ValueError(f"clusters={self.clusters} is more than the {num_clients} clients")
        rows = x.repeat(self.clusters, 1)
        if self.spread is None:
            return rows
        # Scale the noise per parameter, as layers differ in scale; use 1 for an all-zero model.
        scale = self.spread * (x.abs() if x.any() else torch.ones_like(x))
        for j in range(1, self.clusters):
            noise = create_generator(self.seed, Purpose.MODEL, client=j).standard_normal(len(x))
            rows[j] += scale * torch.from_numpy(noise).to(x)
        return rows

    def init(self, x: Tensor, num_clients: int) -> ClusterChoices:
        return ClusterChoices(torch.full((num_clients,), -1, device=x.device))

    def consensus(self, state: ClusterChoices, anchor: Tensor) -> Tensor:
        return anchor[_build_cluster_mask(state.last, len(anchor)).sum(1).argmax()]

    def needs_stack(self) -> bool:
        # The first round then groups the changes by their direction.
        return self.clients_choose and self.spread is None

    def sum_weights(
        self, state: ClusterChoices, clients: Tensor, info: Round
    ) -> tuple[Tensor, ...]:
        if not self.clients_choose:
            return (info.weights,)
        return (_build_cluster_mask(info.choices, self.clusters) * info.weights).unbind()

    def mix(
        self, state: ClusterChoices, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, ClusterChoices]:
        if not self.clients_choose:
            return super().mix(state, anchor, received, clients, info)
        choices = info.choices
        if self.spread is None and bool((state.last < 0).all()):
            choices = cluster_by_direction(received, self.clusters)
        weights = _build_cluster_mask(choices, len(anchor)) * info.weights
        shares = weights / weights.sum(1, keepdim=True).clamp(min=torch.finfo(weights.dtype).tiny)
        moves = compute_weighted_sums(received, shares)
        return moves, ClusterChoices(state.last.index_copy(0, clients, choices))


def _build_cluster_mask(choices: Tensor, num_models: int) -> Tensor:
    """Return a mask [num_models, clients] that is True where a client chose a cluster's model.

    `choices` holds the index of the model that each client chose.
    """
    return choices == torch.arange(num_models, device=choices.device)[:, None]


def ifca(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    clusters: int = 2,
    spread: float | None = None,
    seed: int = 0,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build IFCA: clustered federated learning with several models on the server.

    In every round, each client trains the model that has the lowest loss on its training examples.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        clusters: Number of models on the server. 1 gives FedAvg.
        spread: Scale of a random initialization, > 0. Every model but the first starts with
            Gaussian noise whose standard deviation is `spread` times the magnitude of each initial
            parameter. None forms the models by clustering the updates of the first round.
        seed: Seed of the random initialization. It has no effect if `spread` is None.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=ClusterMeans(weights, clusters, spread, seed),
    )
