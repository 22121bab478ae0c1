"""Corrections that regularize the local loss: a proximal term, weight decay and sharpness."""

from dataclasses import dataclass, replace
from typing import ClassVar

import torch
from torch import Tensor

from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.component import Guarantee, View
from fedlocal.slots.correction.base import Correction
from fedlocal.slots.inner.base import add_weight_decay, check_weight_decay
from fedlocal.utils.checks import check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import ParamSpec, Tree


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
        check_weight_decay(self.weight_decay)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """No guarantees are required."""
        return frozenset()

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        return grad + self.weight_decay * x

    def personal_direction(self, grad: Tensor, x: Tensor) -> Tensor:
        return grad + self.weight_decay * x


@dataclass(frozen=True)
class SharpnessAware(Correction):
    """Sharpness-aware minimization (SAM): step along the gradient at x + e, e = rho g / |g|.

    Each step computes two gradients.

    Reference: Foret, Kleiner, Mobahi, Neyshabur. Sharpness-Aware Minimization for Efficiently
    Improving Generalization. 2021. https://arxiv.org/abs/2010.01412

    Attributes:
        rho: Norm of the perturbation e.
    """

    rho: float
    batched_fields: ClassVar[tuple[str, ...]] = ("rho",)

    def __post_init__(self) -> None:
        check_number("rho", self.rho, "; 0.05 is usual, 0 is plain SGD", least=0)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """No guarantees: a step depends only on the client's mini-batch."""
        return frozenset()

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        grad = add_weight_decay(grad, x, view.weight_decay)
        return compute_perturbed_gradient(view, x, self.rho * normalize_vector(grad))


@dataclass(frozen=True)
class AdaptivelySharpnessAware(SharpnessAware):
    """Adaptive sharpness-aware minimization (ASAM), which perturbs large weights more.

    Each step uses the gradient at x + e, where e = rho T^2 g / |T g| and g is the gradient at x.
    The elementwise scale T is |w| + eta for the weights w of a layer, and 1 for its biases.

    Reference: Kwon, Kim, Park, Choi. ASAM. 2021. https://arxiv.org/abs/2102.11600

    Attributes:
        rho: Size of the perturbation: the norm of e / T.
        eta: Smallest scale of a weight.
        spec: Names of the layers; set by `bind`.
    """

    eta: float = 0.01
    spec: ParamSpec | None = None
    batched_fields: ClassVar[tuple[str, ...]] = ("rho", "eta")

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("eta", self.eta, "; the authors use 0.01 or 0.2", least=0)

    def bind(self, spec: ParamSpec) -> AdaptivelySharpnessAware:
        return replace(self, spec=spec)

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        assert self.spec is not None  # a run binds its strategy
        layers = zip(self.spec.names, torch.split(x, list(self.spec.sizes)), strict=True)
        scale = torch.cat(
            [w.abs() + self.eta if "weight" in name else torch.ones_like(w) for name, w in layers]
        )
        grad = add_weight_decay(grad, x, view.weight_decay)
        perturbation = self.rho * scale * normalize_vector(scale * grad)
        return compute_perturbed_gradient(view, x, perturbation)


def compute_perturbed_gradient(view: View, x: Tensor, perturbation: Tensor) -> Tensor:
    """Return the mini-batch gradient [P] at x + `perturbation`, for sharpness-aware minimization.

    `view` supplies the gradient function and the weight decay. The result includes
    `weight_decay * perturbation`; the optimizer later adds the remaining `weight_decay * x`.
    """
    return add_weight_decay(view.gradient(x + perturbation), perturbation, view.weight_decay)


def normalize_vector(v: Tensor) -> Tensor:
    """Return v [P] with norm 1; zeros stay zeros."""
    return v / l2_norm(v).clamp(min=torch.finfo(v.dtype).tiny)
