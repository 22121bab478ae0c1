"""FedSMOO: FedDyn with sharpness-aware (SAM) steps whose perturbations agree across clients.

FedDyn's regularizer aligns the clients' models. A second dual variable aligns the clients' SAM
perturbations with a global perturbation that the server computes, so that the minimum is flat for
the mean loss. The uplink and the downlink each carry two vectors.

    Sun, Shen, Chen, Ding, Tao. Dynamic Regularized Sharpness Aware Minimization in Federated
    Learning: Approaching Global Consistency and Smooth Landscape. 2023.
    https://arxiv.org/abs/2305.11584

Paper symbol -> name here: r -> rho, 1 / beta -> alpha (as in FedDyn), mu_i -> dual, s -> shared.

With rho = 0 the method is `feddyn`. Weight decay is part of the loss; the authors' code adds it
after the SAM gradient, which is `decay_in_sam=False`.

Differences from the paper: a client reports mu_i without subtracting its last perturbation, as in
the authors' code.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, ReadsSums, Round, View
from fedlocal.slots.correction import Chain, SharpnessAware, with_decay
from fedlocal.slots.correction.chain import adapt_to_weights
from fedlocal.slots.correction.regularizers import compute_perturbed_gradient, normalize_vector
from fedlocal.slots.inner import sgd
from fedlocal.slots.inner.base import add_weight_decay
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import weighted_mean

from .feddyn import CorrectedMean, DynamicRegulariser


class DualVariable(NamedTuple):
    """A FedSMOO client's accumulated deviation from the server's sharpness-aware perturbation.

    The client keeps this dual variable between rounds, and uploads it with its update.

    Attributes:
        dual: mu_i, the sum over all local steps of the client's weight perturbation minus the
            server's perturbation, [P].
    """

    dual: Tensor


class Perturbation(NamedTuple):
    """The global weight perturbation that FedSMOO's server broadcasts for sharpness-aware steps.

    Each client uploads a dual variable, the accumulated deviation of its own perturbations from the
    global perturbation. The server derives the next perturbation from these uploads.

    Attributes:
        shared: The perturbation s, of norm rho along the cohort's mean dual variable mu_i, [P].
    """

    shared: Tensor


@dataclass(frozen=True)
class JointlySharpnessAware(SharpnessAware, ReadsSums):
    """Sharpness-aware minimization whose perturbations are aligned across the clients.

    A local step follows the gradient at x + e, where e has the norm rho and the direction of
    g - mu_i - s. Then mu_i <- mu_i + e - s. g is the gradient at x, mu_i is the client's dual
    variable, and s is the server's perturbation.
    """

    updates_state: ClassVar[bool] = True

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require the guarantees that the server's shared perturbation needs."""
        return frozenset(
            {Guarantee.AVERAGING_SERVER, Guarantee.BARRIER, Guarantee.SCREENED_UPDATES}
        )

    @property
    def learns(self) -> bool:
        """Return False: the perturbation may be chained with a learned drift correction."""
        return False

    def init(self, x: Tensor) -> DualVariable:
        return DualVariable(torch.zeros_like(x))

    def control(self, x: Tensor) -> Perturbation:
        return Perturbation(torch.zeros_like(x))

    def correct(  # type: ignore[override]
        self, grad: Tensor, x: Tensor, state: DualVariable, view: View
    ) -> tuple[Tensor, DualVariable]:
        grad = add_weight_decay(grad, x, view.weight_decay)
        shared = view.control.shared
        shift = self.rho * normalize_vector(grad - state.dual - shared)
        return compute_perturbed_gradient(view, x, shift), DualVariable(state.dual + shift - shared)

    def end(
        self,
        state: DualVariable,
        start: Tensor,
        public_copy: Tensor,
        step_sum: Tensor,
        control: Perturbation,
    ) -> tuple[DualVariable, DualVariable]:
        return state, state

    def combine(
        self, control: Perturbation, reports: DualVariable, received: Tensor, info: Round
    ) -> Perturbation:
        return Perturbation(self.rho * normalize_vector(weighted_mean(reports.dual, info.weights)))


def fedsmoo(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    rho: float = 0.1,
    alpha: float = 0.1,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    decay_in_sam: bool = True,
    weights: Weights | None = None,
) -> Strategy:
    """Build FedSMOO: FedDyn with sharpness-aware (SAM) steps that are aligned across clients.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        rho: Radius of the SAM perturbation, >= 0. 0 gives FedDyn.
        alpha: Weight of FedDyn's proximal term, > 0. It is 1 / beta in the paper.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients, applied as an L2 term of the loss.
        decay_in_sam: Whether both gradients of a SAM step include the weight decay. With False, the
            decay of the unperturbed model is added afterwards, as in the authors' code.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    sam = JointlySharpnessAware(rho)
    regularizer = adapt_to_weights(DynamicRegulariser(alpha), weights)
    if decay_in_sam:
        correction = with_decay(weight_decay, sam, regularizer)
    else:
        correction = Chain(sam, with_decay(weight_decay, regularizer))
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov),
        correction=correction,
        period=period_of(period),
        mixing=WeightedMean(weights),
        outer=CorrectedMean(),
    )
