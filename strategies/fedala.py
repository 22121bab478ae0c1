"""FedALA: each client starts a round from a learned blend of the global and its last local model.

The blend is learned element-wise. Let l be the client's last local model, x the received global
model, and W the blending weights, which lie in [0, 1] and start at 1. The client takes gradient
steps on W, and then starts its local training from l + (x - l) W. The rest of the round is FedAvg.
The blend is also the client's personalized model, which is used for evaluation.

    Zhang, Hua, Wang, Song, Xue, Ma, Guan. FedALA: Adaptive Local Aggregation for Personalized
    Federated Learning. 2023. https://arxiv.org/abs/2212.01197

Paper symbol -> name here: Theta_i -> last, W_i -> weights, eta -> weight_lr, p -> last_tensors.

Differences from the paper: the paper learns W on mini-batches from a random 80% of the client's
examples, until the loss converges in the first round and for one epoch in later rounds. Here W
takes `weight_steps` steps in every round, each along the gradient over all of the client's
examples. Evaluation uses the blending weights that the client learned most recently.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple, Self

import torch
from torch import Tensor

from fedlocal.slots import Companion, Period, Rate
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number, check_whole
from fedlocal.vectors.trees import ParamSpec

from .fedavg import fedavg


class LastAndWeights(NamedTuple):
    """State of `LearnedStart`.

    last: The client's model after its last local steps, [P].
    weights: Element-wise weights of the global model in its blend with `last`, [P].
    """

    last: Tensor
    weights: Tensor


@dataclass(frozen=True)
class LearnedStart(Companion):
    """A learned element-wise blend of the global model and the client's last local model.

    The blending weights are trained to reduce the client's loss.

    first: Index of the first parameter whose blending weight is learned; set by `bind`.
    """

    lr: float = 1.0
    steps: int = 1
    last_tensors: int = 0
    first: int = 0
    weight_decay: float = 0.0
    reads_all_data: ClassVar[bool] = True
    batched_fields: ClassVar[tuple[str, ...]] = ("lr",)

    def __post_init__(self) -> None:
        """Raise ValueError for a number outside its range."""
        check_number("weight_lr", self.lr, "; 0 is FedAvg, the paper uses 1", least=0)
        check_whole("weight_steps", self.steps, 0)
        check_whole("last_tensors", self.last_tensors, 0, "; 0 mixes all layers")

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, first=sum(spec.sizes[: -self.last_tensors or 0]))

    def init(self, x: Tensor) -> LastAndWeights:
        return LastAndWeights(x, torch.ones_like(x))

    def begin(
        self,
        state: LastAndWeights,
        received: Tensor,
        gradient: Callable[[Tensor], Tensor] | None,
    ) -> LastAndWeights:
        assert gradient is not None
        learned = torch.arange(len(received), device=received.device) >= self.first
        for _ in range(self.steps):
            start = self.start(state, received)
            slope = gradient(start) + self.weight_decay * start
            weights = state.weights - self.lr * slope * (received - state.last)
            weights = torch.clamp(weights, 0, 1)
            state = state._replace(weights=torch.where(learned, weights, state.weights))
        return state

    def start(self, state: LastAndWeights, received: Tensor) -> Tensor:
        # In this form a weight of 1 gives exactly the received model.
        return received + (1 - state.weights) * (state.last - received)

    def end(self, state: LastAndWeights, x: Tensor) -> LastAndWeights:
        return state._replace(last=x)

    def model(self, state: LastAndWeights, received: Tensor) -> Tensor:
        return self.start(state, received)


def fedala(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    weight_lr: float = 1.0,
    weight_steps: int = 1,
    last_tensors: int = 0,
    epochs: float | None = None,
    weights: Weights = "examples",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return FedALA: FedAvg in which each client learns how to initialize its local model.

    A client starts each round from an element-wise blend of the global model and its last local
    model. The blend is also the client's personalized model.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        weight_lr: Learning rate of the blending weights. With 0, the method is FedAvg.
        weight_steps: Number of gradient steps on the blending weights per round. Each step uses all
            of the client's examples.
        last_tensors: Number of parameter tensors that are blended, counted from the model's last
            tensor. The other tensors are copied from the global model. With 0, all tensors are
            blended.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        weights: Aggregation weights: "uniform" weights the clients equally, and "examples" weights
            them by their numbers of training examples.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    shared = fedavg(lr, period, epochs, momentum, weight_decay, weights, nesterov)
    own = LearnedStart(weight_lr, weight_steps, last_tensors, weight_decay=weight_decay)
    return replace(shared, companion=own)
