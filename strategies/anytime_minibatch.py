"""Anytime Minibatch: rounds of fixed duration, in which stragglers contribute fewer gradients.

For a fixed compute time, each client sums mini-batch gradients at the global model of the round. No
client waits for another client, and no work is lost. The server updates the global model by dual
averaging with the mean gradient over all mini-batches.

    Ferdinand, Al-Lawati, Draper, Nokleby. Anytime Minibatch: Exploiting Stragglers in Online
    Distributed Optimization. ICLR 2019. https://arxiv.org/abs/2006.05752

Paper symbol -> name here: T -> seconds, b_i -> steps, z -> dual, h(w) -> |w - w(1)|^2 / 2. In
beta(t) = K + sqrt(t / mu), K -> 1 / lr and mu -> expected_examples.

Differences from the paper:

- A server computes the exact mean, where the paper runs rounds of consensus.
- b_i counts mini-batches instead of examples, which is equivalent if the clients have equal batch
  sizes.
- Weight decay is part of the gradient at the round's global model.

Setting `momentum` raises an error: momentum would weight a client's gradients unequally, whereas
the method counts every gradient once.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Correction, Guarantee, Mixing, OuterOptimiser, ReadsSums, Round, View
from fedlocal.slots.correction import with_decay
from fedlocal.slots.inner.base import SGD, check_weight_decay
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.period import FixedTime
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.rows import QuotientWeights
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class GradientAtStart(Correction):
    """A gradient correction that evaluates every mini-batch gradient at the round's initial model.

    A client's local steps then accumulate gradients at the global model, as one large batch would.

    Attributes:
        weight_decay: L2 penalty, also taken at the round's initial model. When this correction is
            chained with others, leave it at 0 and start the chain with a `WeightDecay` instead.
    """

    weight_decay: float = 0.0
    batched_fields: ClassVar[tuple[str, ...]] = ("weight_decay",)
    reads_gradient: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError if weight_decay is negative."""
        check_weight_decay(self.weight_decay)

    def correct(self, grad: Tensor, x: Tensor, state: Tree, view: View) -> Tensor:
        return view.gradient(view.start) + self.weight_decay * view.start

    def personal_direction(self, grad: Tensor, x: Tensor) -> Tensor:
        return grad + self.weight_decay * x


@dataclass(frozen=True)
class MeanGradient(Mixing, ReadsSums):
    """An aggregation rule that returns the negative mean of all clients' mini-batch gradients.

    Every mini-batch counts once, so a client's weight is proportional to its number of steps.
    """

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Break `PLAIN_MEAN`: gradients are averaged, not models."""
        return frozenset({Guarantee.PLAIN_MEAN})

    def weigh(self, counts: Tensor, steps: Tensor) -> Tensor:
        return steps / steps.sum()

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        return (QuotientWeights.from_divisors(info.weights, info.step_sums).weights,)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        return QuotientWeights.from_divisors(info.weights, info.step_sums).sum(received).unsqueeze(
            0
        ), state


class DualState(NamedTuple):
    """State of the server optimizer `DualAveraging`.

    The shape [A, P] stands for A server models (usually one) of P parameters each.

    Attributes:
        dual: Sum of the mean gradients of all rounds so far (z), [A, P].
        moved: Current global model minus the initial model, w(t) - w(1), [A, P].
    """

    dual: Tensor
    moved: Tensor


@dataclass(frozen=True)
class DualAveraging(OuterOptimiser):
    """A server optimizer that computes the global model from the sum of all mean gradients.

    This is dual averaging: z <- z + g, w(t+1) = w(1) - z / beta(t+1), where g is the mean gradient
    of round t, and t is counted from 1.

    Attributes:
        lr: Base learning rate in beta(t) = 1 / lr + sqrt(t / expected_examples).
        expected_examples: Expected number of examples per round; inf keeps beta constant.
    """

    lr: float
    expected_examples: float

    def __post_init__(self) -> None:
        """Raise ValueError unless expected_examples is positive."""
        advice = "; inf (.inf in a yaml file) keeps the learning rate constant"
        check_number("expected_examples", self.expected_examples, advice, above=0, infinite=True)

    def init(self, anchor: Tensor) -> DualState:
        return DualState(torch.zeros_like(anchor), torch.zeros_like(anchor))

    def step(self, pseudo_grad: Tensor, state: DualState, info: Round) -> tuple[Tensor, DualState]:
        beta = 1 / self.lr + ((info.round_index + 2) / self.expected_examples) ** 0.5
        dual = state.dual + pseudo_grad
        return -dual / beta - state.moved, DualState(dual, -dual / beta)


def anytime_minibatch(
    lr: float = 0.1,
    seconds: float = 0.1,
    expected_examples: float = 2500.0,
    most: int = 1000,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Return Anytime Minibatch, in which each client computes gradients for a fixed time.

    The server applies the mean gradient by dual averaging. Its learning rate at step t is 1 / (1 /
    lr + sqrt(t / expected_examples)).

    Args:
        lr: Base learning rate of dual averaging. It must be a number, not a schedule.
        seconds: Compute time of each client per round, in simulated seconds.
        expected_examples: Expected number of examples per round. A larger value makes the learning
            rate decay more slowly, and inf keeps it constant.
        most: Maximum number of mini-batches per client and round.
        momentum: Must be 0, because the method counts every gradient once.
        nesterov: Must be False, because the method has no momentum.
        weight_decay: Weight decay (L2 penalty), which is added to every gradient.
    """
    reason = "its mean counts every gradient once. Leave it out, or take local_sgd"
    reject_unsupported_options("anytime_minibatch", reason, momentum=momentum, nesterov=nesterov)
    return Strategy(
        inner=SGD(lr),
        correction=with_decay(weight_decay, GradientAtStart()),
        period=FixedTime(seconds, most),
        mixing=MeanGradient(),
        outer=DualAveraging(lr, expected_examples),
    )
