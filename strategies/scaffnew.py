"""Scaffnew (ProxSkip): local steps with control variates, and communication at random times.

Each client steps along g_i - h_i, where h_i is its control variate. After every step, one coin flip
shared by all clients decides, with probability p, whether the models are averaged. If they are,
each client adds p / gamma times the difference between the mean model and its own model to h_i.
This is ProxSkip applied to the consensus problem. With p = 1 / sqrt(condition number), Scaffnew
needs the square root of the number of rounds that gradient descent needs.

    Mishchenko, Malinovsky, Stich, Richtarik. ProxSkip: Yes! Local Gradient Steps Provably Lead to
    Communication Acceleration! Finally! 2022. https://arxiv.org/abs/2202.09357

Paper symbol -> name here: gamma -> lr, 1 / p -> period, h_i -> drift, x_hat_i -> local, gamma /
p -> step_sum.

Scaffnew is `vrl_sgd` with a random number of local steps per round, except that the update of h_i
divides by the expected number of steps and not by the actual number. The h_i start at zero.

Differences from the paper:

- A run has a fixed number of rounds, so its total number of steps is random.
- With a learning-rate schedule, gamma is the mean learning rate of the round.

The paper has no momentum, so setting `momentum` raises an error.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Correction, Guarantee, Rate, View
from fedlocal.slots.compress.stable_rate import HasInstabilities, Instability, amplifies_updates
from fedlocal.slots.inner import sgd
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import GeometricPeriod
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree

from .vrl_sgd import DriftCorrection, update_drift


class SkipState(NamedTuple):
    """Per-client state of Scaffnew's drift correction, `SkipCorrection`.

    Attributes:
        drift: The client's control variate h_i, [P].
        local: The client's model as the server decoded it at the end of its last round, [P].
        step_sum: Mean learning rate of that round times the expected number of local steps
            (gamma / p), []; zero before the first round.
        steps: Number of local steps so far in the current round, [].
    """

    drift: Tensor
    local: Tensor
    step_sum: Tensor
    steps: Tensor


@dataclass(frozen=True)
class SkipCorrection(Correction, HasInstabilities):
    """Scaffnew's gradient correction, which subtracts a control variate from each local gradient.

    After a round, the client's control variate grows by (global model - local
    model) / (lr * period). Unlike in VRL-SGD, the divisor does not depend on the random length of
    the round.

    Attributes:
        period: Expected number of local steps per round.
    """

    period: float
    updates_state: ClassVar[bool] = True

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require VRL-SGD's guarantees, under which the mean of the control variates stays zero."""
        return DriftCorrection().requires

    def list_instabilities(self) -> list[Instability]:
        cause = "it mistakes compression errors for drift"
        remedy = "use uplink=two_bit, or strategy=vrl_sgd"
        return [Instability("uplink", amplifies_updates, cause, remedy)]

    def init(self, x: Tensor) -> Tree:
        return SkipState(torch.zeros_like(x), torch.zeros_like(x), x.new_zeros(()), x.new_zeros(()))

    def begin(self, state: Tree, start: Tensor, control: Tree, full_gradient: Tree) -> Tree:
        return state._replace(drift=update_drift(state, start))

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tree:
        return grad - state.drift, state._replace(steps=state.steps + 1)

    def end(
        self, state: Tree, start: Tensor, public_copy: Tensor, step_sum: Tensor, control: Tree
    ) -> tuple[Tree, Tree]:
        expected_step_sum = self.period * step_sum / state.steps
        return SkipState(state.drift, public_copy, expected_step_sum, 0 * state.steps), ()


def scaffnew(
    lr: float | Rate = 0.1,
    period: float = 20,
    seed: int = 0,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Build Scaffnew (ProxSkip): local steps with control variates and rounds of random length.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Expected number of local steps per round, which need not be an integer. After each
            step the clients communicate with probability 1 / `period`.
        seed: Seed of the coin flips that decide when to communicate. On the command line it
            defaults to the run's seed.
        momentum: Must be 0: the method has no momentum.
        nesterov: Must be False: the method does not support Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    reject_unsupported_options(
        "scaffnew", "vrl_sgd supports momentum", momentum=momentum, nesterov=nesterov
    )
    return Strategy(
        inner=sgd(lr, "reset", weight_decay=weight_decay),
        period=GeometricPeriod(period, seed),
        correction=SkipCorrection(period),
        mixing=WeightedMean(weights),
    )
