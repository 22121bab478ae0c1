"""FedLESAM: sharpness-aware local steps with a locally estimated global perturbation.

FedSAM perturbs the model in the direction that increases each client's own loss the most. FedLESAM
estimates that direction for the global loss: the perturbation points from the current global model
back to the global model that the client received in its previous round.

    Fan, Hu, Yao, Niu, Zhang, Sugiyama, Wang. Locally Estimated Global Perturbations are Better than
    Local Perturbations for Federated Sharpness-aware Minimization. 2024.
    https://arxiv.org/abs/2405.18890

Paper symbol -> name here: rho -> rho, w_i^old -> last, w^t -> start.

In a client's first round there is no previous global model, so the local steps are not perturbed.

Differences from the authors' code:

- That code uses the server's last step for every client, and shifts each layer's part of the step
  by one entry.
- Here a local step also computes the gradient at the unperturbed model, in order to obtain its
  loss.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from torch import Tensor

from fedlocal.slots import Guarantee, Period, Rate, View
from fedlocal.slots.correction import SharpnessAware, with_decay
from fedlocal.slots.correction.regularizers import compute_perturbed_gradient, normalize_vector
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree


class LastReceivedModel(NamedTuple):
    """The previous global model that a client received, which defines its SAM perturbation.

    FedLESAM's sharpness-aware minimization (SAM) takes gradients at a model that is shifted in the
    direction from the current global model to this previous model.

    Attributes:
        last: Model from which the client's last round started, [P]; at first the initial model.
    """

    last: Tensor


@dataclass(frozen=True)
class GloballySharpnessAware(SharpnessAware):
    """Sharpness-aware minimization with a perturbation estimated from two global models.

    A local step follows the gradient at x + e, with e = rho (last - start) / |last - start|. start
    and last are the global models that the client received in this round and in its previous round.
    """

    reads_gradient: ClassVar[bool] = False

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require an averaging server, whose steps are descent directions."""
        return frozenset({Guarantee.AVERAGING_SERVER})

    @property
    def learns(self) -> bool:
        """Return False: the perturbation may be chained with a learned drift correction."""
        return False

    def init(self, x: Tensor) -> LastReceivedModel:
        return LastReceivedModel(x)

    def correct(self, grad: Tensor, x: Tensor, state: LastReceivedModel, view: View) -> Tensor:
        return compute_perturbed_gradient(
            view, x, self.rho * normalize_vector(state.last - view.start)
        )

    def end(
        self,
        state: LastReceivedModel,
        start: Tensor,
        public_copy: Tensor,
        step_sum: Tensor,
        control: Tree,
    ) -> tuple[LastReceivedModel, Tree]:
        return LastReceivedModel(start), ()


def fedlesam(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    rho: float = 0.05,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedLESAM: FedAvg with sharpness-aware steps that target the global loss.

    Each local step uses the gradient at a perturbed model. The perturbation points from the current
    global model to the global model that the client received before.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        rho: Radius of the perturbation, at least 0. With 0, the method is FedAvg.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients. It is an L2 term of the loss, so its gradient is
            also taken at the perturbed model.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov),
        correction=with_decay(weight_decay, GloballySharpnessAware(rho)),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
    )
