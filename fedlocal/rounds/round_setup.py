"""The constants of a run that the exchange of uploads and the server's step read."""

from collections.abc import Callable, Sized
from functools import cached_property
from typing import Any, Protocol

from torch import Tensor

from fedlocal.rounds.component_watch import MutationMonitor
from fedlocal.rounds.messages.formats import MessageFormats
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.slots import Strategy
from fedlocal.utils.arrays import FloatArray, IntArray


class RoundSetup(Protocol):
    """The part of `Simulation` that needs neither data nor a loss; see there for the members.

    A user's own training loop provides it too, and so shares the code of a round.
    """

    @property
    def strategy(self) -> Strategy: ...
    @cached_property
    def watch(self) -> MutationMonitor: ...
    @cached_property
    def messages(self) -> MessageFormats: ...
    @property
    def start(self) -> Tensor: ...
    @property
    def seed(self) -> int: ...
    @property
    def clients(self) -> Sized: ...
    @property
    def population(self) -> object: ...
    @property
    def participation(self) -> float: ...
    @property
    def personal_steps(self) -> int: ...
    @property
    def extensions(self) -> tuple[Any, ...]: ...
    @cached_property
    def weight_counts(self) -> FloatArray: ...
    @cached_property
    def widths(self) -> IntArray: ...
    def once[Value](self, function: Callable[[Any], Value]) -> Value: ...
    def compute_learning_rates(self, plan: RoundPlan) -> FloatArray: ...
    def compute_start_models(
        self, received: Tensor, members: IntArray, round_index: int
    ) -> Tensor: ...
