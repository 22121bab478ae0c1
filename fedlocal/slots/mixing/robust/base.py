"""The base class of robust rules: the number of Byzantine clients, and pre-aggregation."""

from abc import abstractmethod
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from fedlocal.slots.guarantees import Round
from fedlocal.slots.mixing.base import Screening
from fedlocal.slots.mixing.robust.pre_aggregation import Blend, Bucketing, NearestNeighbourMixing
from fedlocal.slots.mixing.robust.statistics import weighted_median
from fedlocal.utils.checks import check_integer, did_you_mean
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.spelling import to_stored_spelling
from fedlocal.vectors.trees import Tree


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
        """Raise ValueError for a non-integer f, or an unknown pre-aggregation step."""
        super().__post_init__()
        if self.f is not None:
            check_integer("f", self.f, 0, "; it is the number of Byzantine clients")
        steps = (self.before,) if isinstance(self.before, str | Blend) else self.before
        object.__setattr__(self, "before", tuple(map(parse_pre_aggregation, steps)))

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


def parse_pre_aggregation(step: Any) -> Blend:
    """Convert a name to the step that preprocesses client updates before robust aggregation.

    `step` is "bucketing", "bucketing:SIZE", "nearest_neighbor_mixing", or a step object, which is
    returned unchanged. Any other value raises ValueError.

    >>> parse_pre_aggregation("bucketing:3")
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
