"""One client's first local step, traced or counted on demand for planning."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.fx import GraphModule

from fedlocal.objective.network.variables import read_global_and_closure_numbers
from fedlocal.objective.steps.trimming import TrimmedGradient, attach_trim_length
from fedlocal.rounds.client import get_step_batch
from fedlocal.rounds.run_state import Broadcast, ClientState, PaddedWork
from fedlocal.rounds.runtime_interface import ClientProtocol, CohortWork
from fedlocal.runtime.padded import pad_and_stack_round_inputs
from fedlocal.runtime.round_parts import (
    compute_start_models,
    get_step_inputs,
    vectorize_round_start,
    vectorize_step,
)
from fedlocal.runtime.tracing import trace
from fedlocal.runtime.tracing.flop_count import count_flops
from fedlocal.vectors.trees import Tree, take, tree_map


@dataclass(frozen=True, eq=False)
class StepProbe:
    """Traces one local training step and counts its FLOPs, to plan how a run is executed.

    It uses the client with the largest mini-batch among a round's clients.

    Attributes:
        client: The client-side training logic.
        states: States of the cohort's clients.
        broadcast: What the clients receive.
        plan: The clients' mini-batches, learning rates and other inputs for the round.
        can_pad: Returns whether batches of different sizes may be padded.
        recordings: Cache that receives the trace of one client's step, so that training can reuse
            it.
    """

    client: ClientProtocol
    states: ClientState
    broadcast: Broadcast
    plan: CohortWork
    can_pad: Callable[[], bool]
    recordings: trace.Recordings = field(default_factory=dict)

    @property
    def batch_size(self) -> int:
        """Number of examples in the step."""
        return self._round_inputs[2].batches.indices.shape[-1]

    def check_no_side_effects(self, third_party: list[Any]) -> None:
        """Raise NotTraceable if an eager gradient changes a variable of these layers or losses."""
        before = read_global_and_closure_numbers(third_party)
        self._compute_gradient()
        for name, value in read_global_and_closure_numbers(third_party).items():
            if value != before.get(name, value):
                raise trace.NotTraceable(
                    f"the model or the loss changes the variable {name}. All clients share it,"
                    " trials and evaluations change it too, and checkpoints do not store it; if"
                    " results depend on it, keep it in a buffer of the model"
                )

    @cached_property
    def _start_model(self) -> Tensor:
        """The parameters [1, P] at which the probed client starts."""
        return compute_start_models(self.client, *self._round_inputs)

    def _compute_gradient(self) -> Tree:
        """Return the step's gradient, which is computed eagerly."""
        state, broadcast, work = self._round_inputs
        inputs = self._start_model, self.client.parts(state, broadcast), get_step_batch(work, 0)
        return self.client.gradients.step(*take(inputs, 0))

    def count_gradient_flops(self) -> int:
        """Compute the step's gradient, and return its FLOPs."""
        # Padding the work may take trial gradients, which must not be counted.
        _ = self._start_model
        return count_flops(self._compute_gradient)

    @cached_property
    def single_client_graph(self) -> GraphModule | None:
        """The traced graph of the step for one client; None if it cannot be traced."""
        if self.client.gradients.sequential_reason:
            return None
        _, broadcast, work = self._round_inputs
        at_start, local = self._begin_outputs
        if isinstance(gradient := self.client.gradients.step, TrimmedGradient):
            work = work._replace(batches=attach_trim_length(work.batches, gradient.longest))
        shared = at_start, work.mask, broadcast.correction
        arguments = tree_map(Tensor.contiguous, local), take(get_step_inputs(work), 0), shared
        recording = _try_tracing(vectorize_step(self.client), arguments)
        if recording is None:
            return None
        self.recordings[trace.build_shape_key(arguments)] = recording
        return recording[0]

    @cached_property
    def vmapped_graph(self) -> GraphModule | None:
        """The larger traced graph of the step under vmap; None if it cannot be traced."""
        if self.client.gradients.sequential_reason:
            return None
        _, broadcast, work = self._round_inputs
        at_start, local = self._begin_outputs
        arguments = local, at_start, get_step_batch(work, 0), broadcast.correction, work.rates[0]
        recording = _try_tracing(torch.vmap(self.client.step), arguments)
        return None if recording is None else recording[0]

    @cached_property
    def _round_inputs(self) -> tuple[ClientState, Broadcast, PaddedWork]:
        """The client's state, broadcast and work, as a group of one."""
        row = int(np.argmax([indices.shape[1] for indices in self.plan.indices]))
        state, broadcast = take((self.states, self.broadcast), slice(row, row + 1))
        return (
            state,
            broadcast,
            pad_and_stack_round_inputs(self.plan, np.array([row]), broadcast.model, self.can_pad),
        )

    @cached_property
    def _begin_outputs(self) -> Tree:
        """The result of `Client.begin` for the probed client."""
        return vectorize_round_start(self.client)(*self._round_inputs)


def _try_tracing(step: Callable[..., Tree], arguments: Tree) -> tuple[GraphModule, Tree] | None:
    """Trace a step; return its graph and the structure of its result, or None if tracing fails."""
    try:
        return trace.trace_function(step, arguments)
    except trace.NotTraceable:
        return None
