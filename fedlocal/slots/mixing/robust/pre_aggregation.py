"""Pre-aggregation of updates into means of some of them: bucketing and nearest-neighbor mixing.

Bucketing: the clients form random groups, and the rule combines the means of the groups.

On non-IID data, the means of groups are more alike than the updates of single clients. A robust
rule, which drops or clips outliers, then discards less of the honest clients' updates.

    Karimireddy, He, Jaggi. Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing.
    2022. https://arxiv.org/abs/2006.09365

Nearest-neighbor mixing: replace each update with the mean of itself and its neighbors.

Allouah, Farhadkhani, Guerraoui, Gupta, Pinot, Stephan. Fixing by Mixing: A Recipe for Optimal
Byzantine ML under Heterogeneity. 2023. https://proceedings.mlr.press/v206/allouah23a.html
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.slots.guarantees import Round
from fedlocal.slots.mixing.robust.statistics import compute_squared_distances
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import weighted_mean


@dataclass(frozen=True)
class Blend(ABC):
    """Base class of pre-aggregation steps, such as bucketing, which precede robust aggregation.

    A step replaces the client updates with means of several updates. These means are more alike, so
    the robust aggregation rule discards less of the honest clients' work as outliers.
    """

    def rows(self, clients: int) -> int:
        """Return the number of updates that this step produces from `clients` updates."""
        return clients

    def most(self, clients: int) -> int:
        """Return the largest number of Byzantine clients that this step itself tolerates."""
        return clients

    @abstractmethod
    def blend(self, rows: Tensor, weights: Tensor, f: int, info: Round) -> tuple[Tensor, Tensor]:
        """Pre-aggregate the updates; return the new updates [R, P] and their weights [R].

        Args:
            rows: Changes of the clients, [S, P].
            weights: Their weights, [S].
            f: Number of Byzantine clients among them.
            info: Information about the round.
        """


@dataclass(frozen=True)
class Bucketing(Blend):
    """Average client updates in random groups, before a robust aggregation rule combines them.

    The groups are redrawn every round. One Byzantine client corrupts its whole group, so the rule
    tolerates as many Byzantine clients as it tolerates corrupted groups. The last group may be
    smaller, and then has less weight.

    Attributes:
        size: Number of clients in a group; 1 changes nothing.
    """

    size: int = 2

    def __post_init__(self) -> None:
        """Raise ValueError unless size is a whole number >= 1."""
        check_integer("the size of bucketing", self.size, 1, "; 2 is usual, 1 changes nothing")

    def rows(self, clients: int) -> int:
        return -(-clients // self.size)

    def blend(self, rows: Tensor, weights: Tensor, f: int, info: Round) -> tuple[Tensor, Tensor]:
        order = create_generator(info.seed, Purpose.MIXING, 0, info.round_index).permutation(
            len(rows)
        )
        return self.means(rows, weights, torch.from_numpy(order).to(rows.device))

    def means(self, rows: Tensor, weights: Tensor, order: Tensor) -> tuple[Tensor, Tensor]:
        """Return each bucket's weighted mean [R, P] and total weight [R].

        A bucket consists of `size` rows that are consecutive in the permutation `order` [S].
        """
        groups = order.split(self.size)
        group_weights = torch.stack([weights[group].sum() for group in groups])
        means = [
            weighted_mean(rows[group], weights[group] / group_weight)
            for group, group_weight in zip(groups, group_weights, strict=True)
        ]
        return torch.stack(means), group_weights


@dataclass(frozen=True)
class NearestNeighbourMixing(Blend):
    """Average each client update with its nearest neighbors, before robust aggregation.

    With S updates, of which f may be Byzantine, each update is replaced by the weighted mean of the
    S - f updates nearest to it, including itself.
    """

    def most(self, clients: int) -> int:
        return (clients - 1) // 2

    def blend(self, rows: Tensor, weights: Tensor, f: int, info: Round) -> tuple[Tensor, Tensor]:
        distances = compute_squared_distances(rows)
        neighbors = distances.argsort(dim=1, stable=True)[:, : len(rows) - f].to(rows.device)
        matrix = torch.zeros(len(rows), len(rows), dtype=weights.dtype, device=rows.device)
        matrix = matrix.scatter(1, neighbors, weights[neighbors])
        total = matrix.sum(1)
        return (matrix / total.unsqueeze(1)).to(rows.dtype) @ rows, total / total.sum()
