"""A weighted average of all local iterates as a run's result, instead of the last iterate."""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.guarantees import Guarantee
from fedlocal.slots.inner.around import OptimizerWrapper
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree


class IterateState(NamedTuple):
    """A client's running weighted average of its models over all local steps (`WeightedIterate`).

    Attributes:
        inner: State of the wrapped optimizer.
        mean: Weighted mean of the models before each step so far, [P]; at first the initial model.
        weight: Sum of the weights in that mean, [].
        taken: Number of steps so far, [].
    """

    inner: Tree
    mean: Tensor
    weight: Tensor
    taken: Tensor


@dataclass(frozen=True)
class WeightedIterate(OptimizerWrapper):
    """Iterate averaging: the result is the mean of the iterates x_t, weighted by (shift + t)^2.

    x_t is the model before local step t, counted from 0. The clients' means are averaged at the
    end, which in a deployment costs one more upload per client. The `buffers` setting applies to
    the wrapped optimizer and not to these sums.

    Reference: Stich. Local SGD Converges Fast and Communicates Little. 2019 (theorem 2.2).
    https://arxiv.org/abs/1805.09767

    Attributes:
        inner: Client optimizer that takes the local steps.
        shift: Offset of t in the weights; a larger shift weights the iterates more equally.
    """

    shift: float
    averages: ClassVar[bool] = True
    batched_fields: ClassVar[tuple[str, ...]] = ("shift",)

    def __post_init__(self) -> None:
        """Raise ValueError unless shift is finite and >= 0."""
        advice = "; the theorem requires a shift above 16 kappa and above the period"
        check_number("average_shift", self.shift, advice, least=0)

    @property
    def requires(self) -> frozenset[Guarantee]:
        """The wrapped optimizer's requirements, and equal steps and weights for all clients."""
        equal = {Guarantee.FULL_PARTICIPATION, Guarantee.EQUAL_STEPS, Guarantee.EQUAL_WEIGHTS}
        return self.inner.requires | equal

    def init(self, x: Tensor) -> IterateState:
        return IterateState(self.inner.init(x), x, x.new_zeros(()), x.new_zeros(()))

    def begin(self, state: IterateState, control: Tree) -> IterateState:
        return state._replace(inner=self.inner.begin(state.inner, control))

    def step(
        self, x: Tensor, direction: Tensor, state: IterateState, lr: Tensor
    ) -> tuple[Tensor, IterateState]:
        next_x, inner = self.inner.step(x, direction, state.inner, lr)
        step_weight = (self.shift + state.taken) ** 2
        weight = state.weight + step_weight
        # The weight is 0 only at step 0 with shift 0, when there is no mean yet.
        share = torch.where(weight > 0, step_weight / torch.where(weight > 0, weight, 1.0), 1.0)
        mean = state.mean + share * (x - state.mean)
        return next_x, IterateState(inner, mean, weight, state.taken + 1)

    def output(self, state: IterateState, x: Tensor) -> Tensor:
        return state.mean

    def report(self, state: IterateState) -> Tree:
        return self.inner.report(state.inner)
