"""Corrections that add the gradient of a penalty: the proximal term and weight decay."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.correction.base import Correction
from fedlocal.slots.correction.chain import Chain
from fedlocal.slots.guarantees import Guarantee, View
from fedlocal.slots.inner.base import check_weight_decay
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class Proximal(Correction, Elementwise):
    """The proximal term of FedProx, which adds the gradient of mu / 2 |x - start|^2.

    Reference: Li et al. Federated Optimization in Heterogeneous Networks. 2020.
    https://arxiv.org/abs/1812.06127

    Attributes:
        mu: Weight of the proximal term; 0 turns the term off.
    """

    mu: float
    batched_fields: ClassVar[tuple[str, ...]] = ("mu",)

    def __post_init__(self) -> None:
        """Raise ValueError if mu is negative."""
        check_number("mu", self.mu, "; the paper tries 0.001 to 1", least=0)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """No guarantees: the term is relative to the model that each client starts from."""
        return frozenset()

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        return grad + self.mu * (x - view.start)


@dataclass(frozen=True)
class WeightDecay(Correction, Elementwise):
    """Add the gradient of weight_decay / 2 |x|^2 before the later corrections of a chain.

    The client optimizer's own weight decay, in contrast, is applied after all corrections.

    Attributes:
        weight_decay: Coefficient of the L2 penalty; weight_decay x is added to the gradient.
    """

    weight_decay: float

    def __post_init__(self) -> None:
        """Raise ValueError if weight_decay is negative."""
        check_weight_decay(self.weight_decay)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """No guarantees are required."""
        return frozenset()

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        return grad + self.weight_decay * x

    def personal_direction(self, grad: Tensor, x: Tensor) -> Tensor:
        return grad + self.weight_decay * x


def with_decay(weight_decay: float, *parts: Correction) -> Correction:
    """Return a correction that adds weight decay to the gradient and then applies `parts`.

    The result is a `Chain`, unless it would contain only one correction.

    Args:
        weight_decay: Factor of the L2 term that is added to the gradient; 0 adds no term.
        *parts: Gradient corrections, chained in this order after the weight decay.
    """
    decay = WeightDecay(weight_decay)
    chosen = (decay, *parts) if weight_decay else parts
    return chosen[0] if len(chosen) == 1 else Chain(*chosen)


def decay_of(correction: Correction) -> float:
    """Return the weight decay that a correction applies instead of the client optimizer.

    Args:
        correction: The gradient correction to inspect.

    >>> decay_of(WeightDecay(0.1)), decay_of(Correction())
    (0.1, 0.0)
    """
    zero = torch.zeros(1, dtype=torch.float64)
    return float(correction.personal_direction(zero, zero + 1))
