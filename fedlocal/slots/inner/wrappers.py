"""Wrappers that replace a client optimizer's rate, average its iterates or send its state."""

from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.slots.capabilities import Delegates, ReadsSums
from fedlocal.slots.component import Guarantee, Round, find_custom_components
from fedlocal.slots.compress.base import OptionalField
from fedlocal.slots.inner.base import BROKEN_BY_BUFFERS, InnerOptimiser
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.trees import ParamSpec, Tree, leaves, unflatten_like, weighted_mean


@dataclass(frozen=True)
class OptimizerWrapper(InnerOptimiser, Delegates):
    """A wrapper that delegates to another client optimizer, except where a subclass overrides."""

    inner: InnerOptimiser

    @property
    def requires(self) -> frozenset[Guarantee]:
        """The guarantees that the wrapped optimizer requires."""
        return self.inner.requires

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """The guarantees that the wrapped optimizer breaks."""
        return self.inner.breaks

    @property
    def unstated(self) -> frozenset[Guarantee]:
        """The guarantees that the wrapped optimizer leaves unstated."""
        return self.inner.unstated

    @property
    def decay_of_loss(self) -> float:
        """The weight decay of the wrapped optimizer."""
        return self.inner.decay_of_loss

    def delegates(self) -> tuple[InnerOptimiser]:
        return (self.inner,)

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, inner=self.inner.bind(spec))

    def init(self, x: Tensor) -> Tree:
        return self.inner.init(x)

    def control(self, x: Tensor) -> Tree:
        return self.inner.control(x)

    def begin(self, state: Tree, control: Tree) -> Tree:
        return self.inner.begin(state, control)

    def rates(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        return self.inner.rates(round_index, first_step, steps)

    def effective(self, rates: Tensor) -> Tensor:
        return self.inner.effective(rates)

    def step(self, x: Tensor, direction: Tensor, state: Tree, lr: Tensor) -> tuple[Tensor, Tree]:
        return self.inner.step(x, direction, state, lr)

    def report(self, state: Tree) -> Tree:
        return self.inner.report(state)

    def combine(self, control: Tree, reports: Tree, info: Round) -> Tree:
        return self.inner.combine(control, reports, info)


@dataclass(frozen=True)
class Resized(OptimizerWrapper):
    """A wrapper that replaces an optimizer's learning rate with the constant `lr`."""

    lr: float

    def rates(self, round_index: int, first_step: int, steps: int) -> NDArray[np.float64]:
        return np.full(steps, self.lr)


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


class DesyncedState(NamedTuple):
    """State of `Desynced`, the wrapper that averages optimizer state every few rounds.

    Attributes:
        inner: State of the wrapped optimizer.
        begun: Number of rounds that the client has begun, [].
    """

    inner: Tree
    begun: Tensor


@dataclass(frozen=True)
class Desynced(OptimizerWrapper, ReadsSums):
    """A client optimizer wrapper that averages each state tensor across clients every n rounds.

    In such a round the tensor is uploaded with the update, and its mean is sent with the next
    broadcast. In other rounds it stays on the client, and messages only flag it as absent.

    Attributes:
        every: The interval n, in rounds, for each tensor of the wrapped optimizer's state, in the
            order of the state's fields.
    """

    every: tuple[int, ...]

    def __post_init__(self) -> None:
        """Raise ValueError unless each tensor has an integer period, and `buffers` is "keep"."""
        for rounds in self.every:
            check_integer("each of every", rounds, 1)
        if getattr(self.inner, "buffers", "keep") != "keep":
            raise ValueError(
                f"{self.inner} resets or averages its buffers in every round; give buffers='keep'"
            )
        # A user's optimizer is checked in `init` instead, with the real model.
        if not find_custom_components(self.inner):
            self._check_period_count(self.inner.init(torch.zeros(1)))

    def _check_period_count(self, optimizer_state: Tree) -> None:
        """Raise ValueError unless `every` has one period per tensor of the optimizer state."""
        if len(self.every) != (count := len([*leaves(optimizer_state)])):
            raise ValueError(f"every needs {count} numbers for {self.inner}, got {self.every}")

    @property
    def requires(self) -> frozenset[Guarantee]:
        """An averaging server and full participation: an absent client would miss an average."""
        needed = {Guarantee.AVERAGING_SERVER, Guarantee.BARRIER, Guarantee.FULL_PARTICIPATION}
        return self.inner.requires | needed

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """The guarantees that `buffers="keep"` breaks."""
        return self.inner.breaks | BROKEN_BY_BUFFERS["keep"]

    def init(self, x: Tensor) -> DesyncedState:
        optimizer_state = self.inner.init(x)
        self._check_period_count(optimizer_state)
        return DesyncedState(optimizer_state, x.new_zeros(()))

    def control(self, x: Tensor) -> Tree:
        return tuple(_pack_if_due(t.new_zeros(()) > 0, t) for t in leaves(self.inner.init(x)))

    def begin(self, state: DesyncedState, control: Tree) -> DesyncedState:
        pairs = zip(control, leaves(state.inner), strict=True)
        tensors = [torch.where(mean.flag[0] > 0, mean.body, local) for mean, local in pairs]
        return DesyncedState(unflatten_like(state.inner, tensors), state.begun + 1)

    def step(
        self, x: Tensor, direction: Tensor, state: DesyncedState, lr: Tensor
    ) -> tuple[Tensor, DesyncedState]:
        x, inner = self.inner.step(x, direction, state.inner, lr)
        return x, state._replace(inner=inner)

    def report(self, state: DesyncedState) -> Tree:
        pairs = zip(self.every, leaves(state.inner), strict=True)
        return tuple(_pack_if_due(state.begun % n == 0, tensor) for n, tensor in pairs)

    def combine(self, control: Tree, reports: Tree, info: Round) -> Tree:
        means = [weighted_mean(report.body, info.weights) for report in reports]
        done = info.weights.new_tensor(info.round_index + 1)
        return tuple(
            _pack_if_due(done % n == 0, mean) for n, mean in zip(self.every, means, strict=True)
        )


def get_optimizer_sync_intervals(optimizer: InnerOptimiser) -> tuple[int, ...]:
    """Return, for each optimizer state tensor, the rounds between its averagings across clients.

    The result is () unless the optimizer is or wraps a `Desynced`, which sets such intervals.
    """
    if isinstance(optimizer, Desynced):
        return optimizer.every
    if isinstance(optimizer, OptimizerWrapper):
        return get_optimizer_sync_intervals(optimizer.inner)
    return ()


def _pack_if_due(due: Tensor, tensor: Tensor) -> OptionalField:
    """Wrap a state tensor in an optional field that is sent only if `due` [] is true."""
    # The flag has the state's dtype: robust rules compute with every tensor of a report.
    return OptionalField(due.to(tensor.dtype).unsqueeze(0), torch.where(due, tensor, 0.0))
