"""Per-FedAvg: a shared model that is good after a local step of each client.

A local step of the shared model w looks ahead: u = w - alpha g(w), and w moves along the gradient
of f_i(w - alpha grad f_i(w)). That is (I - alpha Hessian) g(u). The first-order form leaves out the
Hessian; the other one estimates its product with g(u) by a difference of two gradients. Clients are
evaluated after `tuning_steps` local steps of size alpha.

Each step draws two mini-batches without a common example, one for g(w) and one for g(u). On a
single one the look-ahead would fit the very examples that it is judged by, and w may end far from
any good model. A client of fewer than two batches gives half of its examples to each.

The first-order form climbs where the curvature of f_i is above 1 / alpha. Steps of size beta can
lead to curvatures of up to 2 / beta, so alpha is best at most beta / 2.

    Fallah, Mokhtari, Ozdaglar. Personalized Federated Learning with Theoretical Guarantees: A
    Model-Agnostic Meta-Learning Approach. NeurIPS 2020. https://arxiv.org/abs/2002.07948

Paper symbol -> name here: alpha -> own_lr, beta -> lr, delta -> delta.
Difference from the paper: it draws a third mini-batch for the Hessian, which here is of the first.
A step then follows the gradient of f(w - alpha g(w)), with f on the second.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, Literal, get_args

from torch import Tensor

from fedlocal.slots import Period, Rate, View
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree

from .fedavg import fedavg
from .fine_tuned import Tuned

Form = Literal["first_order", "difference"]


@dataclass(frozen=True)
class LookAhead(Tuned):
    """The shared model takes the gradient of its loss after a step of size `lr`."""

    form: Form = "first_order"
    delta: float = 1e-3
    weight_decay: float = 0.0
    second_batch: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown form or a number outside its range."""
        super().__post_init__()
        if self.form not in get_args(Form):
            raise ValueError(f"form must be {' or '.join(get_args(Form))}, got {self.form!r}")
        check_number("delta", self.delta, "; the length of the difference", above=0)

    def shared_gradient(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        lr, decay = view.lr if self.lr is None else self.lr, self.weight_decay

        u = x - lr * (grad + decay * x)
        direction = ahead = view.second_gradient(u) + decay * u
        if self.form == "difference":
            aside = self.delta * ahead
            change = view.gradient(x + aside) - view.gradient(x - aside)
            direction = ahead - lr * (change / (2 * self.delta) + decay * ahead)
        # The decay is part of the clients' losses; the optimiser adds that of x.
        return direction - decay * x


def per_fedavg(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    own_lr: float | None = 0.03,
    form: Form = "first_order",
    tuning_steps: int = 1,
    delta: float = 1e-3,
    epochs: float | None = None,
    weights: Weights = "examples",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return Per-FedAvg with `period` local steps, or `epochs` passes over each client's own data.

    A step reads two mini-batches, and a pass has as many steps as one of FedAvg.

    `own_lr` is the size of a client's step from the shared model; None takes `lr`. With
    form="difference" the Hessian counts, by gradients at a distance of `delta` times the gradient.
    """
    shared = fedavg(lr, period, epochs, momentum, weight_decay, weights, nesterov)
    return replace(shared, companion=LookAhead(tuning_steps, own_lr, form, delta, weight_decay))
