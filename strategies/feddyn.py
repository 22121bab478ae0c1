"""FedDyn: a dynamic regularizer aligns the clients' optima with the optimum of the global loss.

Every client adds a linear term and a quadratic term to its loss, and updates the linear term from
its local model at the end of each round. At convergence, each client's optimum is a stationary
point of the mean loss over all clients.

    Acar, Zhao, Matas Navarro, Mattina, Whatmough, Saligrama. Federated Learning Based on Dynamic
    Regularization. 2021. https://arxiv.org/abs/2111.04263

Paper symbol -> name here: alpha -> alpha, the gradient of L_k at theta_k -> own (g_k),
theta^(t-1) -> start, theta_k -> public_copy, h -> alpha * scaled_h.

Differences from the paper:

- The clients take `period` SGD steps instead of minimizing exactly, as in the authors' code.
- Every client has the same alpha. The authors' code scales alpha by the client's fraction of the
  examples.
- Momentum is allowed, because the method permits any local solver. The momentum buffer starts every
  round at zero.
- Weight decay is part of the client's loss.
- h is an unweighted mean, so weighting the clients by their numbers of examples raises an error.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Correction, Guarantee, OuterOptimiser, Period, Rate, Round, View
from fedlocal.slots.capabilities import Elementwise, HasWeightedForm, WeighsExamples
from fedlocal.slots.compress.stable_rate import (
    HasInstabilities,
    Instability,
    adds_large_noise,
    delays_updates,
)
from fedlocal.slots.correction.chain import adapt_to_weights
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree


class ClientState(NamedTuple):
    """The gradient estimate that a FedDyn client keeps and subtracts from its local gradients.

    Attributes:
        own: The client's gradient estimate g_k, the linear term of its regularizer, [P]. Its plain
            mean over all clients is alpha * `ServerState.scaled_h`.
    """

    own: Tensor


class ServerState(NamedTuple):
    """The correction that FedDyn's server subtracts from the mean of the clients' models.

    The shape [A, P] stands for A server models (usually one) of P parameters each.

    Attributes:
        scaled_h: Negated sum of all client updates so far, each times its client's share of all
            weights, [A, P]. It is h / alpha in the paper.
    """

    scaled_h: Tensor


@dataclass(frozen=True)
class DynamicRegulariser(Correction, HasWeightedForm, Elementwise):
    """A gradient correction that adds FedDyn's linear and proximal terms to the client's loss.

    A local step follows g - g_k + alpha (x - start), where g is the gradient at the local model x,
    g_k is the client's state, and start is the global model of the round.
    """

    alpha: float
    batched_fields: ClassVar[tuple[str, ...]] = ("alpha",)

    def __post_init__(self) -> None:
        """Raise ValueError unless alpha is positive and finite."""
        check_number("alpha", self.alpha, "; the paper tries 0.001 to 0.1", above=0)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Also require equal weights: alpha * scaled_h must be the plain mean of the g_k."""
        return super().requires | {Guarantee.EQUAL_WEIGHTS}

    def build_weighted_form(self) -> WeightedRegulariser:
        return WeightedRegulariser(self.alpha)

    def init(self, x: Tensor) -> ClientState:
        return ClientState(torch.zeros_like(x))

    def correct(self, grad: Tensor, x: Tensor, state: ClientState, view: View) -> Tensor:
        return grad - state.own + self.alpha * (x - view.start)

    def end(
        self,
        state: ClientState,
        start: Tensor,
        public_copy: Tensor,
        step_sum: Tensor,
        control: Tree,
    ) -> tuple[ClientState, Tree]:
        # The public copy and not x: behind a lossy uplink the server sums the decoded changes.
        return ClientState(state.own - self.alpha * (public_copy - start)), ()


@dataclass(frozen=True)
class WeightedRegulariser(DynamicRegulariser, WeighsExamples, Elementwise):
    """FedDyn's correction for weighted clients: the server's h is the weighted mean of the g_k."""

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require the guarantees of `DynamicRegulariser`, except for equal weights."""
        return super().requires - {Guarantee.EQUAL_WEIGHTS}


@dataclass(frozen=True)
class CorrectedMean(OuterOptimiser, HasInstabilities, Elementwise):
    """FedDyn's server optimizer, which adds the accumulated past updates to the mean client model.

    The new global model is the mean of the participating clients' models plus a correction. The
    correction (-h / alpha in the paper) is the sum of all client updates so far, including this
    round's, each times its client's share of all weights.
    """

    def list_instabilities(self) -> list[Instability]:
        cause = "its server adds all past updates again, which amplifies late or noisy ones"
        remedy = "use {}=fp8, or strategy=scaffold"
        return [
            Instability("uplink", delays_updates, cause, remedy.format("uplink")),
            Instability("downlink", delays_updates, cause, remedy.format("downlink")),
            Instability("downlink", adds_large_noise, cause, remedy.format("downlink")),
        ]

    def init(self, anchor: Tensor) -> ServerState:
        return ServerState(torch.zeros_like(anchor))

    def step(
        self, pseudo_grad: Tensor, state: ServerState, info: Round
    ) -> tuple[Tensor, ServerState]:
        scaled_h = state.scaled_h + info.fraction * pseudo_grad
        return -pseudo_grad - scaled_h, ServerState(scaled_h)


def feddyn(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    alpha: float = 0.1,
    weight_decay: float = 0.0,
    momentum: float = 0.0,
    nesterov: bool = False,
    weights: Weights | None = None,
) -> Strategy:
    """Return FedDyn, which corrects client drift with a dynamic regularizer in each local loss.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        alpha: Weight of the regularizer, greater than 0. The paper tries 0.001 to 0.1.
        weight_decay: Weight decay of the clients' optimizer.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        correction=adapt_to_weights(DynamicRegulariser(alpha), weights),
        period=period_of(period),
        mixing=WeightedMean(weights),
        outer=CorrectedMean(),
    )
