"""APFL: personalization by interpolating between the global model and a local model.

The global model w is trained exactly as in FedAvg. In addition, each client trains a local model v
so that the personalized model u = alpha v + (1 - alpha) w fits the client's data. Evaluation uses
the personalized model with the latest global model. A client may also learn its alpha.

    Deng, Kamani, Mahdavi. Adaptive Personalized Federated Learning. 2020.
    https://arxiv.org/abs/2003.13461

Paper symbol -> name here: v_i -> own, alpha_i -> share, eta -> view.lr.

The global model and the local model take their steps on the same mini-batch. With `learns`, alpha
takes one gradient step in the first local step of each round. That step follows the training loss,
which the local model fits best, so alpha may end near 1, where the client effectively trains alone.

The weights are interpolated before the global model's step. The authors' code, FedTorch,
interpolates the outputs of the two models after that step.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Companion, InnerOptimiser, Period, Rate, View
from fedlocal.slots.inner import SGD
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import ParamSpec, Tree

from .fedavg import fedavg

PLAIN_SGD = SGD(1.0)


class InterpolationState(NamedTuple):
    """An APFL client's local model, and the weight with which it is blended with the global model.

    Attributes:
        own: The client's local model, [P].
        buffers: State of the local model's optimizer.
        share: Weight of the local model in the personalized model, [].
        is_first: 1 before the first step of a round in which `share` is learned, else 0.
    """

    own: Tensor
    buffers: Tree
    share: Tensor
    is_first: Tensor


@dataclass(frozen=True)
class Mixture(Companion):
    """A personalized model that interpolates between a local model and the global model.

    The personalized model is share * local model + (1 - share) * global model.

    Attributes:
        share: Initial weight of the local model (the paper's alpha), in [0, 1].
        learns: Whether each client learns its `share`, by one gradient step per round.
        weight_decay: Weight decay, which is applied at the personalized model.
        inner: Optimizer of the local model.
    """

    share: float = 0.25
    learns: bool = False
    weight_decay: float = 0.0
    inner: InnerOptimiser = PLAIN_SGD
    batched_fields: ClassVar[tuple[str, ...]] = ("share",)

    def __post_init__(self) -> None:
        """Raise ValueError unless the share is in [0, 1]."""
        check_number("alpha", self.share)
        if not 0 <= self.share <= 1:
            raise ValueError(
                f"alpha must be in [0, 1], got {self.share}; 0 is FedAvg, 1 is local training"
            )

    def bind(self, spec: ParamSpec) -> Mixture:
        return replace(self, inner=self.inner.bind(spec))

    def init(self, x: Tensor) -> InterpolationState:
        zero = x.new_zeros(())
        return InterpolationState(x, self.inner.init(x), zero + self.share, zero)

    def begin(
        self, state: InterpolationState, received: Tensor, gradient: Tree
    ) -> InterpolationState:
        is_first = torch.full_like(state.is_first, float(self.learns))
        return state._replace(buffers=self.inner.begin(state.buffers, ()), is_first=is_first)

    def step(
        self, grad: Tensor, x: Tensor, state: InterpolationState, view: View
    ) -> InterpolationState:
        local_model, optimizer_state, share, is_first = state
        mixture = self.model(state, x)
        mixture_grad = view.gradient(mixture) + self.weight_decay * mixture
        new_share = torch.clamp(share - view.lr * torch.dot(local_model - x, mixture_grad), 0, 1)
        return InterpolationState(
            *self.inner.step(local_model, share * mixture_grad, optimizer_state, view.lr),
            share=torch.where(is_first > 0, new_share, share),
            is_first=torch.zeros_like(is_first),
        )

    def model(self, state: InterpolationState, received: Tensor) -> Tensor:
        return state.share * state.own + (1 - state.share) * received


def apfl(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    alpha: float = 0.25,
    learns: bool = False,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return APFL, in which each client interpolates between the global and a local model.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        alpha: Weight of the local model in the personalized model, in [0, 1]. With 0 a client uses
            the global model of FedAvg, and with 1 it trains alone.
        learns: Whether each client learns its own alpha by gradient descent, starting from `alpha`.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    base = fedavg(lr, period, epochs, momentum, weight_decay, weights, nesterov)
    # `Mixture` applies the weight decay, at the interpolated model.
    inner = replace(base.inner, lr=1.0, weight_decay=0.0)
    return replace(base, companion=Mixture(alpha, learns, weight_decay, inner))
