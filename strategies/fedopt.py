"""FedOpt: federated optimization with a server optimizer (FedAvgM, FedAdam, FedYogi, FedAdagrad).

The clients take local SGD steps. The server uses the mean update of a round as the pseudo-gradient
of its own optimizer.

    Reddi, Charles, Zaheer, Garrett, Rush, Konecny, Kumar, McMahan. Adaptive Federated Optimization.
    2021. https://arxiv.org/abs/2003.00295
    FedAvgM: Hsu, Qi, Brown. Measuring the Effects of Non-Identical Data Distribution for Federated
    Visual Classification. 2019. https://arxiv.org/abs/1909.06335

Paper symbol -> name here: eta -> server_lr, eta_l -> lr, beta_1 -> beta1, beta_2 -> beta2,
tau -> tau, v_{-1} -> initial_accumulator. The paper requires v_{-1} to be at least tau^2, but the
authors' experiments use 0.

As in the paper, there is no bias correction by default. `momentum` and `nesterov` apply to the
clients, whose momentum buffers start every round at zero. The server's momentum is `beta1`.
"""

from dataclasses import dataclass
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import OuterOptimiser, Period, Rate, Round
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.inner.sgd import check_momentum, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.outer.base import RoundMomentum
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.spelling import accept_aliases
from fedlocal.vectors.trees import Tree

Rule = Literal["adam", "yogi", "adagrad"]

# Defaults; the paper tunes eta for every task. With 1, FedAvgM without momentum is plain averaging.
# Steps of Adam and Yogi have size eta in every coordinate; those of Adagrad start there and shrink.
DEFAULT_SERVER_LR = {"sgd": 1.0, "adam": 0.03, "yogi": 0.03, "adagrad": 0.1}


class AdaptiveState(NamedTuple):
    """State of the server optimizer `Adaptive`: the first and second moment estimates.

    A pseudo-gradient is a negated model update from the clients. The shape [A, P] stands for A
    server models (usually one) of P parameters each.

    Attributes:
        mean: m_t, the running mean of pseudo-gradients, [A, P].
        square: v_t, their accumulated squares, [A, P].
    """

    mean: RoundMomentum
    square: Tensor


@dataclass(frozen=True)
class Adaptive(OuterOptimiser, Elementwise):
    """An adaptive server optimizer: Adam, Yogi or Adagrad, as `rule` selects.

    For the mean update D, m <- beta1 m + (1 - beta1) D, and the second moment v is updated by
    `rule`. The global model x then becomes x + server_lr m / (sqrt(v) + tau).
    """

    rule: Rule
    server_lr: float
    beta1: float
    beta2: float
    tau: float
    initial_accumulator: float

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown rule or a value outside its range."""
        if self.rule not in ("adam", "yogi", "adagrad"):
            raise ValueError(f"optimizer must be sgd, adam, yogi or adagrad, got {self.rule!r}")
        check_momentum("beta1", self.beta1)
        check_momentum("beta2", self.beta2)
        check_number("tau", self.tau, above=0)
        check_number("server_lr", self.server_lr, above=0)
        check_number("initial_accumulator", self.initial_accumulator, least=0)

    def init(self, anchor: Tensor) -> AdaptiveState:
        return AdaptiveState(
            torch.zeros_like(anchor), torch.full_like(anchor, self.initial_accumulator)
        )

    def step(
        self, pseudo_grad: Tensor, state: AdaptiveState, info: Round
    ) -> tuple[Tensor, AdaptiveState]:
        mean = self.beta1 * state.mean + (1 - self.beta1) * pseudo_grad
        square = self._update_second_moment(state.square, pseudo_grad * pseudo_grad)
        move = -self.server_lr * mean / (torch.sqrt(square) + self.tau)
        return move, AdaptiveState(mean, square)

    def _update_second_moment(self, square: Tensor, grad_square: Tensor) -> Tensor:
        """Return the second moment updated with the latest squared pseudo-gradient."""
        if self.rule == "adagrad":
            return square + grad_square
        if self.rule == "yogi":
            return square - (1 - self.beta2) * grad_square * torch.sign(square - grad_square)
        return self.beta2 * square + (1 - self.beta2) * grad_square


class BiasCorrectedState(NamedTuple):
    """State of the server's bias-corrected Adam or Yogi optimizer after t steps.

    A pseudo-gradient is a negated model update from the clients. The shape [A, P] stands for A
    server models (usually one) of P parameters each.

    Attributes:
        mean: Running mean of the pseudo-gradients, [A, P].
        square: Accumulated squares of the pseudo-gradients, [A, P].
        mean_scale: Bias correction of `mean`, 1 - beta1^t, [A, 1].
        square_scale: Bias correction of `square`, 1 - beta2^t, [A, 1].
    """

    mean: RoundMomentum
    square: Tensor
    mean_scale: Tensor
    square_scale: Tensor


@dataclass(frozen=True)
class BiasCorrectedAdaptive(Adaptive, Elementwise):
    """Adam or Yogi whose step t is multiplied by sqrt(1 - beta2^t) / (1 - beta1^t), as in Keras."""

    def init(self, anchor: Tensor) -> Tree:
        zero = torch.zeros_like(anchor[..., :1])
        return BiasCorrectedState(*super().init(anchor), zero, zero.clone())

    def step(self, pseudo_grad: Tensor, state: Tree, info: Round) -> tuple[Tensor, Tree]:
        move, moments = super().step(pseudo_grad, AdaptiveState(state.mean, state.square), info)
        scale1 = self.beta1 * state.mean_scale + (1 - self.beta1)
        scale2 = self.beta2 * state.square_scale + (1 - self.beta2)
        return move * (scale2.sqrt() / scale1), BiasCorrectedState(*moments, scale1, scale2)


@accept_aliases
def fedopt(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    optimiser: Literal["sgd", "adam", "yogi", "adagrad"] = "adam",
    server_lr: float | None = None,
    beta1: float | None = None,
    beta2: float = 0.99,
    tau: float = 1e-3,
    initial_accumulator: float | None = None,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    bias_correction: bool = False,
) -> Strategy:
    """Return FedOpt: FedAvgM, FedAdam, FedYogi or FedAdagrad, depending on the server optimizer.

    For the clients' mean update D, FedAvgM computes v <- beta1 v + D and x <- x + server_lr v. The
    adaptive optimizers compute x <- x + server_lr m / (sqrt(v) + tau), where m and v are the first
    and second moment estimates of D.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        optimiser: Server optimizer: "sgd" (FedAvgM), "adam" (FedAdam), "yogi" (FedYogi) or
            "adagrad" (FedAdagrad).
        server_lr: Learning rate of the server. None means 1 for "sgd", 0.1 for "adagrad", and 0.03
            for "adam" and "yogi".
        beta1: Momentum of the server (the decay rate of its first moment), in [0, 1). None means 0
            for "adagrad" and 0.9 for the other optimizers.
        beta2: Decay rate of the server's second moment, in [0, 1). Only "adam" and "yogi" use it.
        tau: Positive term in the denominator that bounds the server's step, like Adam's epsilon.
            "sgd" does not use it.
        initial_accumulator: Initial value of the server's second moment. None means tau^2. "sgd"
            does not use it.
        epochs: Number of local epochs per round, which overrides `period`. With None, the clients
            take `period` steps.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD. The momentum buffer starts every round at zero.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        bias_correction: Whether the server's step t is multiplied by
            sqrt(1 - beta2^t) / (1 - beta1^t), as in the authors' code. Only "adam" and "yogi"
            use it.
    """
    server_lr = DEFAULT_SERVER_LR.get(optimiser, 1.0) if server_lr is None else server_lr
    if beta1 is None:
        beta1 = 0.0 if optimiser == "adagrad" else 0.9
    check_number("tau", tau)
    accumulator = tau**2 if initial_accumulator is None else initial_accumulator
    is_corrected = bias_correction and optimiser not in ("sgd", "adagrad")
    if bias_correction and not is_corrected:
        warn(f"bias_correction has no effect with optimizer={optimiser}", stacklevel=3)
    adaptive_class = BiasCorrectedAdaptive if is_corrected else Adaptive
    if optimiser == "sgd":
        outer = OuterSGD(server_lr, beta1)
    else:
        outer = adaptive_class(optimiser, server_lr, beta1, beta2, tau, accumulator)
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=WeightedMean(weights),
        outer=outer,
    )
