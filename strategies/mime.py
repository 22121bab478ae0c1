"""Mime and MimeLite: local steps that mimic a centralized optimizer with momentum.

The server computes the momentum from the clients' full-batch gradients, and the momentum stays
fixed during the local steps. Mime also applies variance reduction: it replaces each mini-batch
gradient g(y) by d = g(y) - g(x) + c, where x is the model at the start of the round and c is the
cohort's mean gradient at x. This removes most of the gradient noise and most of the client drift.
MimeLite uses d = g(y).

    Karimireddy, Jaggi, Kale, Mohri, Reddi, Stich, Suresh. Mime: Mimicking Centralized Stochastic
    Algorithms in Federated Learning. 2020. https://arxiv.org/abs/2008.03606

Paper symbol -> name here: beta -> momentum, s -> `ServerStatistics.momentum`, c -> mean, eta -> lr,
x -> start, y_i -> x.

The update rule is the paper's: y <- y - lr ((1 - beta) d + beta s) and s <- beta s + (1 - beta) c.
FedJAX uses PyTorch's form of momentum, which equals this rule with the learning rate lr / (1 -
beta). By default clients are weighted by their numbers of examples, as in FedJAX.

Mime needs c before the first local step, so its round has two exchanges. First the server sends the
model and the clients return gradients. Then the server sends the model with s and c, and the
clients return updates. MimeLite has one exchange, and uploads the gradients with the updates.

Weight decay is part of every gradient, and therefore of s. The server's momentum has no Nesterov
form, so setting `nesterov` raises an error.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Correction, Period, Rate, ReadsSums, Round, View
from fedlocal.slots.inner.base import SGD, check_weight_decay
from fedlocal.slots.inner.sgd import check_momentum, reject_unsupported_options
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree, weighted_mean


class ServerStatistics(NamedTuple):
    """The gradient statistics that Mime's server broadcasts with the model.

    Attributes:
        momentum: The server's momentum buffer s, [P].
        mean: c, the participating clients' mean full-batch gradient at the global model, [P].
            It is the empty tuple in MimeLite, which does not use it.
    """

    momentum: Tensor
    mean: Tree


@dataclass(frozen=True)
class FrozenMomentum(Correction, ReadsSums):
    """MimeLite's gradient correction, which applies the server's momentum in every local step.

    A local step follows (1 - beta) g + beta s, where g is the gradient, and s is the server's
    momentum. Each client uploads its full gradient with its update.
    """

    momentum: float
    weight_decay: float = 0.0
    reads_all_data: ClassVar[bool] = True
    batched_fields: ClassVar[tuple[str, ...]] = ("momentum", "weight_decay")

    def __post_init__(self) -> None:
        """Raise ValueError unless 0 <= momentum < 1 and weight_decay >= 0."""
        check_momentum("momentum", self.momentum)
        check_weight_decay(self.weight_decay)

    def control(self, x: Tensor) -> ServerStatistics:
        return ServerStatistics(torch.zeros_like(x), ())

    def begin(
        self, state: Tree, start: Tensor, control: ServerStatistics, full_gradient: Tree
    ) -> Tree:
        # Kept for the report in `end`; there is no state between rounds.
        return full_gradient

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        regularized_grad = grad + self.weight_decay * x
        return (1 - self.momentum) * regularized_grad + self.momentum * view.control.momentum

    def personal_direction(self, grad: Tensor, x: Tensor) -> Tensor:
        return grad + self.weight_decay * x

    def end(
        self,
        state: Tree,
        start: Tensor,
        public_copy: Tensor,
        step_sum: Tensor,
        control: ServerStatistics,
    ) -> tuple[Tree, Tree]:
        return (), state

    def combine(
        self, control: ServerStatistics, reports: Tree, received: Tensor, info: Round
    ) -> ServerStatistics:
        return self._update_momentum(control, weighted_mean(reports, info.weights), info)

    def _update_momentum(
        self, control: ServerStatistics, mean: Tensor, info: Round
    ) -> ServerStatistics:
        """Update the server's momentum with the cohort's `mean` gradient [P] and weight decay."""
        mean = mean + self.weight_decay * weighted_mean(info.read, info.weights)
        momentum = self.momentum * control.momentum + (1 - self.momentum) * mean
        return control._replace(momentum=momentum)


@dataclass(frozen=True)
class VarianceReducedFrozenMomentum(FrozenMomentum, ReadsSums):
    """Mime's gradient correction, which adds variance reduction to MimeLite.

    Each mini-batch gradient g(y) is replaced by g(y) - g(x) + c, where y is the client's model, and
    x is the global model. The cohort's mean gradient c comes from a gradient exchange at the
    round's start. A step computes two gradients.
    """

    reads_all_data: ClassVar[bool] = False
    needs_gradient_exchange: ClassVar[bool] = True

    def control(self, x: Tensor) -> ServerStatistics:
        return ServerStatistics(torch.zeros_like(x), torch.zeros_like(x))

    def combine_gradients(
        self, control: ServerStatistics, gradients: Tensor, weights: Tensor
    ) -> ServerStatistics:
        return control._replace(mean=weighted_mean(gradients, weights))

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        reduced = grad - view.gradient(view.start) + view.control.mean
        return super().correct(reduced, x, state, view)

    def combine(
        self, control: ServerStatistics, reports: Tree, received: Tensor, info: Round
    ) -> ServerStatistics:
        return self._update_momentum(control, control.mean, info)


def mime(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    momentum: float = 0.9,
    lite: bool = False,
    server_lr: float = 1.0,
    weights: Weights | None = None,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build Mime or MimeLite: local steps that use a fixed momentum computed by the server.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        momentum: Coefficient of the server's momentum, in [0, 1). The clients apply the server's
            momentum buffer in every local step without updating it.
        lite: Whether to use MimeLite, which omits Mime's variance reduction. MimeLite needs one
            exchange per round and one gradient per step; Mime needs two of each.
        server_lr: Learning rate of the server, which scales the mean client update. 1 applies the
            mean update unchanged.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        nesterov: Must be False: the method does not support Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    reason = "its momentum is constant during local steps. Leave it out, or take slowmo"
    reject_unsupported_options("mime", reason, nesterov=nesterov)
    correction_class = FrozenMomentum if lite else VarianceReducedFrozenMomentum
    return Strategy(
        inner=SGD(lr),
        correction=correction_class(momentum, weight_decay),
        period=period_of(period),
        mixing=WeightedMean(weights),
        outer=OuterSGD(server_lr),
    )
