"""Ditto: each client trains a personalized model that is regularized toward the global model.

The global model is trained exactly as in FedAvg. In each local step, the personalized model v also
takes a step: along its own gradient, and toward the global model that the client received.

    Li, Hu, Beirami, Smith. Ditto: Fair and Robust Federated Learning Through Personalization. 2021.
    https://arxiv.org/abs/2012.04221

Paper symbol -> name here: v_k -> state, w^t -> view.start, lambda -> pull, eta -> own_lr.

The global model and the personalized model use the same kind of optimizer. The paper uses plain
SGD. The authors' code weights all clients equally, as `weights="uniform"` does.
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


class DittoState(NamedTuple):
    """Per-client state of `Ditto`.

    Attributes:
        model: The personalized model v, [P].
        buffers: State of the personalized model's optimizer.
    """

    model: Tensor
    buffers: Tree


@dataclass(frozen=True)
class Ditto(Companion):
    """A personalized model v that is regularized toward the global model.

    v minimizes the client's loss + pull / 2 |v - start|^2, where start is the global model that the
    client received.

    Attributes:
        pull: Weight of the regularizer; 0 is local training.
        lr: Learning rate of v; None uses the learning rate of the global model's local steps.
        inner: Optimizer of v.
    """

    pull: float = 1.0
    lr: float | None = None
    inner: InnerOptimiser = PLAIN_SGD
    batched_fields: ClassVar[tuple[str, ...]] = ("pull",)

    def __post_init__(self) -> None:
        """Raise ValueError if `pull` is negative or `lr` is not positive."""
        check_number("pull", self.pull, "; 0 is local training, the paper tries 0.1 to 2", least=0)
        if self.lr is not None:
            check_number("own_lr", self.lr, above=0)

    def bind(self, spec: ParamSpec) -> Ditto:
        return replace(self, inner=self.inner.bind(spec))

    def init(self, x: Tensor) -> DittoState:
        return DittoState(x, self.inner.init(x))

    def begin(self, state: DittoState, received: Tensor, gradient: Tree) -> DittoState:
        return state._replace(buffers=self.inner.begin(state.buffers, ()))

    def step(self, grad: Tensor, x: Tensor, state: DittoState, view: View) -> DittoState:
        personal_model, optimizer_state = state
        direction = view.gradient(personal_model) + self.pull * (personal_model - view.start)
        lr = view.lr if self.lr is None else torch.full_like(view.lr, self.lr)
        return DittoState(*self.inner.step(personal_model, direction, optimizer_state, lr))

    def model(self, state: DittoState, received: Tensor) -> Tensor:
        return state.model


def ditto(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    pull: float = 1.0,
    own_lr: float | None = None,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return Ditto: FedAvg, plus a personalized model with a proximal term on each client.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        pull: Weight of the proximal term pull / 2 |personalized model - global model|^2, at least
            0. With 0, each personalized model is trained on local data alone.
        own_lr: Learning rate of the personalized models. None means `lr`.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    base = fedavg(lr, period, epochs, momentum, weight_decay, weights, nesterov)
    companion = Ditto(pull, own_lr, replace(base.inner, lr=1.0))
    return replace(base, companion=companion)
