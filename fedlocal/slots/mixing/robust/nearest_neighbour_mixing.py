"""Nearest-neighbor mixing: replace each update with the mean of itself and its neighbors.

Allouah, Farhadkhani, Guerraoui, Gupta, Pinot, Stephan. Fixing by Mixing: A Recipe for Optimal
Byzantine ML under Heterogeneity. 2023. https://proceedings.mlr.press/v206/allouah23a.html
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.slots.guarantees import Round
from fedlocal.slots.mixing.robust.distances import compute_squared_distances
from fedlocal.slots.mixing.robust.pre_aggregation import Blend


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
