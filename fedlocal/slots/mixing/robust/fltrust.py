"""FLTrust: weight updates by their agreement with an update that the server trains itself.

Cao, Fang, Liu, Gong. FLTrust: Byzantine-robust Federated Learning via Trust Bootstrapping. 2021.
https://www.ndss-symposium.org/ndss-paper/fltrust-byzantine-robust-federated-learning-via-trust-bootstrapping/
"""

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from fedlocal.slots.component import Round
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class FLTrust(RobustRule):
    """FLTrust: the mean of the updates, weighted by cosine similarity to the server's own update.

    The server takes the same local steps as a client, on clean examples. Each client's update is
    rescaled to the norm of the server's update. Updates that point away from the server's update
    get weight 0; if all do, the model does not change.

    Attributes:
        f: Expected number of Byzantine clients per round. The rule itself does not use it: `f` is
            checked against the number that the rule tolerates, and passed to the steps in `before`.
            None uses the largest tolerated number.
        root_examples: Number of the server's examples, which are taken from the validation set.
        root: Examples (x, y) of the server, instead of examples from the validation set.
        public: Whether the server's examples are public. If not, example-level DP protects them as
            well, by adding noise to the server's own steps.
        weights: Must be "uniform", because the rule computes its own weights.
        before: Pre-aggregation steps, such as `Bucketing(3)`.
    """

    root_examples: int = 100
    root: Any = field(default=None, repr=False, compare=False)
    public: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer("root_examples", self.root_examples, 1, "; the paper uses 100")
        if self.weights != "uniform":
            raise ValueError(
                f"FLTrust computes its own weights, got weights={self.weights}; use weights=uniform"
            )

    @property
    def learns_from(self) -> Any:
        """The given examples, or the number of examples to take from the validation set."""
        return self.root_examples if self.root is None else self.root

    def most(self, rows: int) -> int:
        return rows - 1

    def rule(self, state: Tree, changes: Tensor, info: Round) -> tuple[Tensor, Tree]:
        reference = info.own
        norms = l2_norm(changes)
        # Avoid division by zero if a client's or the server's update has norm 0.
        divisors = torch.where(norms > 0, norms, 1.0)
        projections = changes @ reference / divisors
        cosines = projections / l2_norm(reference).clamp(min=torch.finfo(reference.dtype).tiny)
        trust = cosines.clamp(min=0)
        shares = trust / torch.where(trust.sum() > 0, trust.sum(), 1.0)
        return (shares * l2_norm(reference) / divisors) @ changes, state
