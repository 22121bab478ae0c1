"""The base class of robust rules, and pre-aggregation by bucketing or nearest neighbors.

On non-IID data, means of several updates are more alike than the updates of single clients. A
robust rule, which drops or clips outliers, then discards less of the honest clients' updates.
Bucketing and nearest-neighbor mixing are from these papers:

    Karimireddy, He, Jaggi. Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing.
    2022. https://arxiv.org/abs/2006.09365
    Allouah, Farhadkhani, Guerraoui, Gupta, Pinot, Stephan. Fixing by Mixing: A Recipe for Optimal
    Byzantine ML under Heterogeneity. 2023. https://proceedings.mlr.press/v206/allouah23a.html
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.base import Screening
from fedlocal.slots.mixing.robust.statistics import compute_squared_distances, weighted_median
from fedlocal.utils.checks import check_integer, did_you_mean
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.spelling import to_stored_spelling
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import Tree, weighted_mean


@dataclass(frozen=True)
class RobustRule(Screening):
    """Base class of robust aggregation rules, whose result a few Byzantine clients cannot move far.

    Values that clients send in addition to their update, such as model buffers, have no common
    scale. They are therefore aggregated by the coordinate-wise median instead of the rule, and
    `before` is not applied to them.

    Attributes:
        f: Number of Byzantine clients per round that the rule must tolerate; None uses the largest
            number that the rule can tolerate. A round with too few clients for f changes nothing.
        weights: Client weights: "uniform", or "examples" for the example counts that clients
            report.
        before: Pre-aggregation steps, such as `Bucketing(3)`, which is bucketing:3 in a
            configuration.
    """

    f: int | None = None
    before: tuple[Any, ...] = field(default=(), kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.f is not None:
            check_integer("f", self.f, 0, "; it is the number of Byzantine clients")
        steps = (self.before,) if isinstance(self.before, str | Blend) else self.before
        object.__setattr__(self, "before", tuple(map(_parse_pre_aggregation, steps)))

    @abstractmethod
    def most(self, rows: int) -> int:
        """Return the largest number of Byzantine updates that the rule tolerates among `rows`."""

    def stands(self, clients: int) -> int:
        """Return how many Byzantine clients the rule and its pre-aggregation tolerate.

        >>> from fedlocal.slots.mixing import Bucketing, Krum
        >>> Krum().stands(11), Krum(before=(Bucketing(2),)).stands(11)
        (4, 1)
        """
        tolerated = clients
        for blend in self.before:
            tolerated = min(tolerated, blend.most(clients))
            clients = blend.rows(clients)
        return max(0, min(tolerated, self.most(clients)))

    def combines(self, clients: int) -> bool:
        """Return whether the rule tolerates f Byzantine clients among `clients`."""
        return self.f is None or self.stands(clients) >= self.f

    def check_cohort(self, clients: int, dishonest: float) -> None:
        tolerated = self.stands(clients)
        limit = f"{self._name} tolerates {tolerated} Byzantine clients of {clients} in a round"
        if not self.combines(clients):
            raise ValueError(f"{limit}, and f={self.f} is more; use a smaller f, or more clients")
        if dishonest > tolerated:
            raise ValueError(
                f"{limit}, and the attack has {dishonest:.3g}; use fewer attackers, or more clients"
            )
        if self.f is not None and dishonest > self.f:
            warn(
                f"the attack has {dishonest:.3g} Byzantine clients in a round, and {self._name} is"
                f" configured with f={self.f}; it tolerates {tolerated}",
                stacklevel=4,
            )
        if self.f is None and tolerated == 0:
            warn(f"{limit}: a single Byzantine client may decide the result", stacklevel=4)

    @property
    def _name(self) -> str:
        """The name of the rule and its pre-aggregation steps, as in "Krum after Bucketing"."""
        return " after ".join(type(each).__name__ for each in (self, *self.before[::-1]))

    def dishonest(self, rows: int) -> int:
        """Return how many of `rows` updates the rule assumes to be Byzantine."""
        return max(0, self.most(rows)) if self.f is None else self.f

    def result(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        f = self.stands(len(changes)) if self.f is None else self.f
        weights = info.weights
        for blend in self.before:
            changes, weights = blend.blend(changes, weights, f, info)
        return self.rule(state, changes, info._replace(weights=weights))

    def rule_of_reports(self, reports: Tensor, info: Round) -> Tensor:
        return weighted_median(reports, info.weights)


@dataclass(frozen=True)
class Blend(ABC):
    """Base class of pre-aggregation steps, such as bucketing, which precede robust aggregation.

    A step replaces the client updates with means of several updates.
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
        check_integer("the size of bucketing", self.size, 1, "; 2 is usual, 1 changes nothing")

    def rows(self, clients: int) -> int:
        return -(-clients // self.size)

    def blend(self, rows: Tensor, weights: Tensor, f: int, info: Round) -> tuple[Tensor, Tensor]:
        rng = create_generator(info.seed, Purpose.MIXING, 0, info.round_index)
        order = rng.permutation(len(rows))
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


def _parse_pre_aggregation(step: Any) -> Blend:
    """Convert a name to the step that preprocesses client updates before robust aggregation.

    `step` is "bucketing", "bucketing:SIZE", "nearest_neighbor_mixing", or a step object, which is
    returned unchanged. Any other value raises ValueError.

    >>> _parse_pre_aggregation("bucketing:3")
    Bucketing(size=3)
    """
    if isinstance(step, Blend):
        return step
    match to_stored_spelling(str(step)).split(":"):
        case ["nearest_neighbour_mixing"]:
            return NearestNeighbourMixing()
        case ["bucketing"]:
            return Bucketing()
        case ["bucketing", size] if size.isdecimal():
            return Bucketing(int(size))
    names = ("nearest_neighbor_mixing", "bucketing", "bucketing:3")
    raise ValueError(
        f"mixing.before must hold {', '.join(names[:2])} or, with its size, {names[2]}; got"
        f" {step!r}{did_you_mean(str(step), names)}"
    )
