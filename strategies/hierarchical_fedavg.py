"""Hierarchical FedAvg: aggregate within regions in every round, and across regions less often.

Clients reach their regional (edge) server over a nearby link. Only the regional servers use the
long-distance link to the global server, once every `global_every` rounds. Between two global
aggregations, no region waits for another region.

    Liu, Zhang, Song, Letaief. Client-Edge-Cloud Hierarchical Federated Learning. 2020.
    https://arxiv.org/abs/1905.06641

Paper symbol -> name here: kappa_1 -> period, kappa_2 -> global_every, L -> regions.

With one region, or with global_every = 1, the method is FedAvg.

Differences from the paper, in which all clients participate in every round:

- The cohort is sampled from all regions together. A region's aggregation weight is its share of the
  cohorts since the last global aggregation.
- A round in which no update arrives does not count toward `global_every`.
- The model of the last global aggregation is evaluated, because no server holds a newer global
  model. With one region, that region's model is evaluated.
- A run whose last round is inside a cycle ends with one more global aggregation, which a longer
  run does not have.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from fedlocal.slots import Period, Rate, ReadsSums, Round
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.mixing.regions import InRegions, MixesRegions
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.trees import compute_weighted_sums

from .fedavg import fedavg


class RegionsState(NamedTuple):
    """Server state of hierarchical FedAvg, for K clients that are grouped into G regions.

    Attributes:
        regions: Region of each client, [K].
        rows: Index of each region's first client, by which the region's model is looked up, [G].
        weights: Total aggregation weight of each region's participants since the last average
            across regions, [G].
        rounds: Number of rounds so far in which updates arrived, [].
        model: Global model from the last average across regions, [P].
    """

    regions: Tensor
    rows: Tensor
    weights: Tensor
    rounds: Tensor
    model: Tensor


@dataclass(frozen=True)
class MeansOfRegions(InRegions, MixesRegions, ReadsSums):
    """An aggregation rule that averages within each region, and periodically across the regions.

    Attributes:
        every: Number of rounds between two global aggregations.
        mean: Rule that gives the clients' aggregation weights.
    """

    every: int = 2
    mean: WeightedMean = WeightedMean("examples")

    def __post_init__(self) -> None:
        """Raise ValueError for a number of rounds below 1."""
        super().__post_init__()
        check_integer("global_every", self.every, 1, "; 1 is FedAvg")

    def weigh(self, counts: Tensor, steps: Tensor) -> Tensor:
        return self.mean.weigh(counts, steps)

    def init(self, x: Tensor, num_clients: int) -> RegionsState:
        regions = torch.as_tensor(self.of_clients(num_clients), device=x.device)
        rows = (regions == regions.unique()[:, None]).int().argmax(1)
        return RegionsState(regions, rows, x.new_zeros(len(rows)), regions.new_zeros(()), x)

    def sent(self, state: RegionsState) -> Tensor:
        return (state.rounds // self.every).repeat(len(state.rows))

    def consensus(self, state: RegionsState, anchor: Tensor) -> Tensor:
        return state.model if len(state.rows) > 1 else anchor[0]

    def close_cycle(self, state: RegionsState, anchor: Tensor) -> Tensor | None:
        if len(state.rows) == 1 or not state.weights.any():
            return None
        return state.weights / state.weights.sum() @ anchor[state.rows]

    def sum_weights(self, state: RegionsState, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        return _build_region_weight_matrix(state, clients, info).unbind()

    def mix(
        self, state: RegionsState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, RegionsState]:
        moves, state = self.mix_regions(state, anchor[state.rows], received, clients, info)
        return moves[state.regions], state

    def mix_regions(
        self, state: RegionsState, models: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, RegionsState]:
        weights = _build_region_weight_matrix(state, clients, info)
        totals = weights.sum(1)
        moves = compute_weighted_sums(
            received, weights / torch.where(totals > 0, totals, 1.0)[:, None]
        )
        state = state._replace(weights=state.weights + totals, rounds=state.rounds + 1)
        if state.rounds % self.every:
            return moves, state
        shares = state.weights / state.weights.sum()
        moves = shares @ models - models + shares @ moves
        global_model = (models + moves)[state.regions[:1]][0]
        return moves, state._replace(weights=torch.zeros_like(totals), model=global_model)


def _build_region_weight_matrix(state: RegionsState, clients: Tensor, info: Round) -> Tensor:
    """Arrange the round's aggregation weights as a matrix [regions, sampled clients].

    Entry (g, s) is `info.weights[s]` if the client `clients[s]` belongs to region g, and otherwise
    0.
    """
    return (state.regions[clients] == state.regions[state.rows][:, None]) * info.weights


def hierarchical_fedavg(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    regions: int | Sequence[int] = 2,
    global_every: int = 2,
    epochs: float | None = None,
    momentum: float = 0.0,
    weight_decay: float = 0.0,
    weights: Weights = "examples",
    nesterov: bool = False,
) -> Strategy:
    """Build hierarchical FedAvg: FedAvg within regions, with periodic averaging across regions.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        regions: Number of regions, each a block of consecutive clients, or a list with the region
            of each client.
        global_every: Number of rounds between two global aggregations of the regional models. 1
            gives FedAvg.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        momentum: Momentum of the clients' SGD.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "uniform" weights the clients equally, "examples" by their
            numbers of training examples, and "batch_size" by their batch sizes.
        nesterov: Whether the clients use Nesterov momentum.
    """
    flat = fedavg(lr, period, epochs, momentum, weight_decay, weights, nesterov)
    mixing = MeansOfRegions(cast(Any, regions), global_every, WeightedMean(weights))
    return Strategy(flat.inner, flat.period, mixing=mixing)
