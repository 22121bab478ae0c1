"""Per-FedAvg: meta-learn (MAML) a global model that each client can personalize in one step.

A local step of the global model w first looks ahead to u = w - alpha g(w). Then w moves along the
gradient of f_i(w - alpha grad f_i(w)), which is (I - alpha Hessian) g(u). The first-order form
omits the Hessian. The difference form estimates the product of the Hessian and g(u) by a finite
difference of two gradients. Each client is evaluated after `tuning_steps` local steps with the
learning rate alpha.

Each step draws two disjoint mini-batches, one for g(w) and one for g(u). With a single mini-batch,
the look-ahead would fit the same examples that it is scored on, and w could end far from any good
model. A client with fewer examples than two mini-batches uses half of its examples for each
gradient.

The first-order form increases the loss in directions where the curvature of f_i exceeds 1 / alpha.
Training with the learning rate beta can reach curvatures of up to 2 / beta, so alpha should be at
most beta / 2.

    Fallah, Mokhtari, Ozdaglar. Personalized Federated Learning with Theoretical Guarantees: A
    Model-Agnostic Meta-Learning Approach. NeurIPS 2020. https://arxiv.org/abs/2002.07948

Paper symbol -> name here: alpha -> own_lr, beta -> lr, delta -> delta.

Differences from the paper: the paper draws a third mini-batch for the Hessian, and this
implementation reuses the first mini-batch. A step therefore follows the gradient of
`f(w - alpha g(w))`, with f evaluated on the second mini-batch.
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
    """Per-FedAvg's MAML objective: train on the loss after one adaptation step of size `lr`.

    Attributes:
        form: "first_order" omits the Hessian from the meta-gradient. "difference" estimates the
            Hessian-vector product by a finite difference.
        delta: Size of the finite difference, as a multiple of the gradient at the adapted model.
        weight_decay: Factor of the L2 term in the clients' losses.
    """

    form: Form = "first_order"
    delta: float = 1e-3
    weight_decay: float = 0.0
    second_batch: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown form or a number outside its range."""
        super().__post_init__()
        if self.form not in get_args(Form):
            raise ValueError(f"form must be {' or '.join(get_args(Form))}, got {self.form!r}")
        check_number("delta", self.delta, "; it is the step of the finite difference", above=0)

    def shared_gradient(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        lr = view.lr if self.lr is None else self.lr
        decay = self.weight_decay

        u = x - lr * (grad + decay * x)
        direction = adapted_grad = view.second_gradient(u) + decay * u
        if self.form == "difference":
            offset = self.delta * adapted_grad
            grad_change = view.gradient(x + offset) - view.gradient(x - offset)
            direction = adapted_grad - lr * (grad_change / (2 * self.delta) + decay * adapted_grad)
        # Weight decay is part of the clients' losses; the optimizer adds the decay at x.
        return direction - decay * x


def per_fedavg(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    own_lr: float | None = 0.03,
    form: Form = "first_order",
    tuning_steps: int = 1,
    delta: float = 1e-3,
    epochs: float | None = None,
    weights: Weights | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build Per-FedAvg: FedAvg that meta-learns (MAML) a model for clients to personalize.

    Each local step reads two mini-batches. An epoch has as many steps as in FedAvg.

    Args:
        lr: Learning rate of the clients' steps on the global model (beta in the paper), or a
            schedule of it.
        period: Number of local steps per round, or a schedule of them.
        own_lr: Learning rate of the look-ahead step and of the fine-tuning before an evaluation
            (alpha in the paper). With the first-order form it should be at most `lr` / 2. None uses
            `lr`.
        form: `"first_order"` omits the Hessian from the meta-gradient. `"difference"` estimates the
            Hessian term by a finite difference, which costs two more gradients per step.
        tuning_steps: Number of fine-tuning steps that a client takes before it is evaluated.
        delta: Size of the finite difference, > 0: the two gradients are taken at plus and minus
            `delta` times the look-ahead gradient. Only `form="difference"` uses it.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients, applied as an L2 term of the loss.
    """
    base = fedavg(lr, period, epochs, momentum, weight_decay, weights, nesterov)
    return replace(base, companion=LookAhead(tuning_steps, own_lr, form, delta, weight_decay))
