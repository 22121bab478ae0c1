"""The base class of rules that filter the updates before any other component reads them.

Robust rules and private means are such aggregation rules.
"""

from abc import abstractmethod
from dataclasses import dataclass, field

import torch
from torch import Tensor

from fedlocal.slots.guarantees import Guarantee, Round, Updates
from fedlocal.slots.mixing.base import Mixing, Weights, check_client_weighting_name
from fedlocal.vectors.trees import Tree, tree_map


@dataclass(frozen=True)
class Screening(Mixing):
    """Base class of robust and private aggregation rules, which expose only their aggregate.

    The rule reduces the clients' updates to one vector, which replaces every client's update.
    Whatever another component of the strategy computes from the updates, for example a control
    variate, it then computes from that vector. No client can influence the server's state in any
    other way.

    Attributes:
        weights: How the rule weights the clients. A client reports its own number of examples, so
            with "examples" a Byzantine client can give itself any weight.
    """

    weights: Weights = field(default="uniform", kw_only=True)

    def __post_init__(self) -> None:
        """Raise ValueError for unknown weights."""
        check_client_weighting_name(self.weights)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Synchronous rounds, and updates that all start from the global model."""
        return super().requires | {Guarantee.FRESH_PUBLIC_COPY}

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """`PLAIN_MEAN`, `HONEST_REPORTS`, and `EQUAL_WEIGHTS` unless the weights are uniform."""
        broken = {Guarantee.PLAIN_MEAN, Guarantee.HONEST_REPORTS}
        if self.weights != "uniform":
            broken.add(Guarantee.EQUAL_WEIGHTS)
        return frozenset(broken)

    def weigh(self, counts: Tensor, steps: Tensor) -> Tensor:
        shares = counts if self.weights in ("examples", "batch_size") else torch.ones_like(counts)
        return shares / shares.sum()

    @abstractmethod
    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        """Aggregate the updates [S, P]; return the result [P] and the next state."""

    def result(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        """Return the result of `rule`; a subclass may preprocess the updates here."""
        return self.rule(state, changes, info)

    def rule_of_reports(self, reports: Tensor, info: Round) -> Tensor:
        """Aggregate reports [S, ...]; by default apply the rule with its initial state."""
        flat = reports.flatten(1)
        return self.rule(self.init(flat[0], len(flat)), flat, info)[0].view(reports.shape[1:])

    def screen(self, state: Tree, updates: Updates, info: Round) -> tuple[Updates, Tree]:
        changes, state = self.result(state, updates.changes, info)
        others = self.screen_reports(updates[1:], info)
        return Updates(changes.expand_as(updates.changes), *others), state

    def screen_info(self, info: Round) -> Round:
        # The aggregate belongs to no client. Its step sum is the aggregate of the clients' step
        # sums, so that the quotient of the two is a gradient also where clients take unequal steps.
        distance = self.rule_of_reports(info.step_sums.unsqueeze(1), info)
        return info._replace(step_sums=distance.expand_as(info.step_sums))

    def screen_reports(self, reports: Tree, info: Round) -> Tree:
        return tree_map(lambda rows: self.rule_of_reports(rows, info).expand_as(rows), reports)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        # Every row is the result already.
        return received[:1], state
