"""Optimizer state that is sent and averaged only every few rounds."""

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.compress.base import OptionalField
from fedlocal.slots.custom import find_custom_components
from fedlocal.slots.guarantees import Guarantee, Round
from fedlocal.slots.inner.around import OptimizerWrapper
from fedlocal.slots.inner.base import BROKEN_BY_BUFFERS, InnerOptimiser
from fedlocal.slots.reads_sums import ReadsSums
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.trees import Tree, leaves, unflatten_like, weighted_mean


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
    return (
        get_optimizer_sync_intervals(optimizer.inner)
        if isinstance(optimizer, OptimizerWrapper)
        else ()
    )


def _pack_if_due(due: Tensor, tensor: Tensor) -> OptionalField:
    """Wrap a state tensor in an optional field that is sent only if `due` [] is true."""
    # The flag has the state's dtype: robust rules compute with every tensor of a report.
    return OptionalField(due.to(tensor.dtype).unsqueeze(0), torch.where(due, tensor, 0.0))
