"""pFedMe: personalized models that are regularized toward the global model (Moreau envelopes).

In each local step, a client first approximates its personalized model theta, the minimizer of
f_i(theta) + lambda / 2 |theta - w|^2, by a few gradient steps on the mini-batch. Then the client's
copy w of the global model takes a step along lambda (w - theta), which is the gradient of that
minimum with respect to w.

    Dinh, Tran, Nguyen. Personalized Federated Learning with Moreau Envelopes. 2020.
    https://arxiv.org/abs/2006.08848

Paper symbol -> name here: lambda -> pull, K -> own_steps, eta -> lr, beta -> server_lr, theta ->
state.

The steps on theta converge if their learning rate s satisfies s (lambda + L) < 2, where L is the
curvature of f_i. The default, s = 1 / (lambda + 1 / eta), converges wherever gradient descent on
f_i with the learning rate eta converges. The authors set s manually and use a much smaller eta:
`lr=0.005 own_lr=0.09`.

As in the authors' code, theta starts each round at the received global model, and each later local
step continues from the previous theta. `weight_decay` (0.001 in the authors' code) is part of f_i,
and `momentum` applies to w.

Differences from the authors' code: there, all clients train in every round and only a sampled
cohort is averaged. Here only the cohort trains.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

from torch import Tensor

from fedlocal.slots import Companion, Period, Rate, View
from fedlocal.slots.mixing import Weights
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer, check_number

from .fedavg import fedavg


@dataclass(frozen=True)
class NearbyModel(Companion):
    """pFedMe's personalized model, which fits a client's data while staying near the global model.

    In each local step, the personalized model theta approximately minimizes the mini-batch loss +
    pull / 2 |theta - x|^2, where x is the client's copy of the global model. Then x takes a step
    toward theta.

    Attributes:
        pull: Weight of the proximal term.
        steps: Number of gradient steps on theta per local step.
        lr: Learning rate of theta. None uses 1 / (pull + 1 / learning rate of x).
        weight_decay: L2 penalty on theta.
    """

    pull: float = 15.0
    steps: int = 5
    lr: float | None = None
    weight_decay: float = 0.0
    batched_fields: ClassVar[tuple[str, ...]] = ("pull", "lr")
    reads_gradient: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError for a number outside its range, and steps that cannot converge."""
        check_number("pull", self.pull, "; the paper uses 15", above=0)
        check_integer("own_steps", self.steps, 1)
        if self.lr is None:
            return
        check_number("own_lr", self.lr, above=0)
        if self.lr * self.pull >= 2:
            raise ValueError(
                f"own_lr={self.lr:g} and pull={self.pull:g}: steps diverge unless own_lr * pull is"
                f" below 2; take own_lr={1 / self.pull:.2g} or less"
            )

    def begin(self, state: Tensor, received: Tensor, gradient: object) -> Tensor:
        return received

    def step(self, grad: Tensor, x: Tensor, state: Tensor, view: View) -> Tensor:
        lr = 1 / (self.pull + 1 / view.lr) if self.lr is None else self.lr
        for _ in range(self.steps):
            personal_grad = view.gradient(state) + self.weight_decay * state
            state = state - lr * (personal_grad + self.pull * (state - x))
        return state

    def shared_gradient(self, grad: Tensor, x: Tensor, state: Tensor, view: View) -> Tensor:
        # Weight decay is part of the clients' losses; the optimizer adds the decay at x.
        return self.pull * (x - state) - self.weight_decay * x


def pfedme(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    pull: float = 15.0,
    own_steps: int = 5,
    own_lr: float | None = None,
    server_lr: float = 1.0,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build pFedMe: each client trains a personalized model that stays near the global model.

    Args:
        lr: Learning rate of the clients' steps on the global model, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        pull: Weight, > 0, of the proximal term that pulls a personalized model toward the global
            model (lambda in the paper).
        own_steps: Number of gradient steps on the personalized model within each local step.
        own_lr: Learning rate of the personalized model. `own_lr * pull` must be below 2. None uses
            1 / (`pull` + 1 / `lr`).
        server_lr: Learning rate of the server, which scales the mean client update. 1 applies the
            mean update unchanged.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' steps on the global model.
        nesterov: Whether the clients' steps on the global model use Nesterov momentum.
        weight_decay: Weight decay of the personalized models.
    """
    base = fedavg(lr, period, epochs, momentum, weight_decay, weights, nesterov)
    companion = NearbyModel(pull, own_steps, own_lr, weight_decay)
    return replace(base, companion=companion, outer=OuterSGD(server_lr))
