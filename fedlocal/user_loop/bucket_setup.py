"""The constants of a bucket's rounds, in the form that the code of a round reads."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.client_init import init_client
from fedlocal.rounds.component_watch import MutationMonitor
from fedlocal.rounds.messages.formats import MessageFormats, build_message_formats
from fedlocal.rounds.ranks.population import RankPopulation
from fedlocal.rounds.run_state import RoundPlan, init_server
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.trees import Tree, tree_map


@dataclass(eq=False)
class BucketSetup:
    """A `RoundSetup` in which every worker is one client, and takes part in every round."""

    strategy: Strategy
    start: Tensor
    seed: int
    population: RankPopulation
    examples: FloatArray
    participation: float = field(default=1.0, init=False)
    personal_steps: int = field(default=0, init=False)
    extensions: tuple[Any, ...] = field(default=(), init=False)
    _rates: FloatArray = field(default_factory=lambda: np.ones(1), init=False)
    _buffers: Tree = field(default=(), init=False)
    _computed: dict[Any, Any] = field(default_factory=dict, init=False)

    def set_round(self, rates: FloatArray, buffers: Tree) -> None:
        """Set the learning rates [H] of the current round, and the buffers that it averages."""
        self._rates = rates
        if tree_map(len, buffers) != tree_map(len, self._buffers):
            self._buffers = buffers
            vars(self).pop("messages", None)

    @cached_property
    def watch(self) -> MutationMonitor:
        return MutationMonitor(self.strategy)

    @cached_property
    def messages(self) -> MessageFormats:
        x = torch.zeros_like(self.start)
        server = init_server(self.strategy, x, len(self.clients), self._buffers)
        return build_message_formats(self.strategy, None, init_client(self.strategy, x), server)

    @property
    def clients(self) -> IntArray:
        return np.arange(len(self.examples))

    @cached_property
    def weight_counts(self) -> FloatArray:
        return self.examples

    @cached_property
    def widths(self) -> IntArray:
        return np.ones_like(self.clients)

    def once[Value](self, function: Callable[[Any], Value]) -> Value:
        if function not in self._computed:
            self._computed[function] = function(self)
        return self._computed[function]

    def compute_learning_rates(self, plan: RoundPlan) -> FloatArray:
        return self._rates

    def compute_start_models(self, received: Tensor, members: IntArray, round_index: int) -> Tensor:
        return received
