"""The runtime of a run whose clients train in one batch with those of other runs."""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from torch import Tensor

from fedlocal.objective import Objective
from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.client import Client
from fedlocal.rounds.run_state import Broadcast, ClientState, Upload
from fedlocal.rounds.runtime_interface import CohortWork, Runner, RunSize
from fedlocal.rounds.trace_status import TraceStatus
from fedlocal.runtime import Vmapped
from fedlocal.runtime.stacked.scheduling import submit_and_wait
from fedlocal.runtime.stacked.varying_numbers import (
    VaryingAndFixedSettings,
    split_varying_and_fixed_settings,
)
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_warning_log


@dataclass(frozen=True, eq=False)
class BatchedRuntime:
    """Runtime for one run of a sweep, whose clients train in one vmap batch with other runs'.

    Attributes:
        alone: The runtime that is used when the run cannot be batched with other runs.
        objective: The run's model, loss and examples; runs of one batch must have the same data.
        group_key: Settings, by name, that must be equal for runs to share a batch.
        name: Name of the run in messages.
    """

    alone: Vmapped
    objective: Objective
    group_key: Mapping[str, Hashable]
    name: str

    def runner(self, client: Client, ahead: RunSize, status: TraceStatus) -> BatchedRunner:
        """See `Runtime.runner`."""
        return BatchedRunner(self, client, ahead, status, self.alone.runner(client, ahead, status))


@dataclass(eq=False)
class BatchedRunner:
    """Trains a run's clients by submitting them to a batch shared with other runs of a sweep.

    Attributes:
        runtime: The runtime that created this runner.
        client: The client-side training logic.
        run_size: The run's approximate numbers of clients and steps, and its batch size.
        status: Whether the run's steps may be traced.
        fallback: The runner that is used when the run is not batched with other runs.
        was_stacked: Whether the run has shared a batch with other runs.
        unstacked_reasons: Reasons why the run could not share a batch.
    """

    runtime: BatchedRuntime
    client: Client
    run_size: RunSize
    status: TraceStatus
    fallback: Runner
    was_stacked: bool = False
    unstacked_reasons: list[str] = field(default_factory=list[str])

    def __post_init__(self) -> None:
        # A batch trains outside of the contexts of its runs.
        self.warning_log = get_warning_log()

    @property
    def about(self) -> str:
        """See `Runner.about`."""
        notes = ["stacked with other jobs"] if self.was_stacked else []
        notes += [f"not stacked: {reason}" for reason in self.unstacked_reasons]
        return "; ".join(filter(None, [*notes, self.fallback.about]))

    @cached_property
    def fields(self) -> VaryingAndFixedSettings:
        """The strategy's client fields, split into varying and fixed ones."""
        return split_varying_and_fixed_settings(self.client.strategy)

    @cached_property
    def group_key(self) -> dict[str, Hashable]:
        """The settings and fields, by name, that must be equal for runs to share a batch."""
        fixed = {".".join(path): value for path, value in self.fields.fixed.items()}
        return {**self.runtime.group_key, **fixed}

    def stop_tracing(self, reason: str) -> None:
        """See `Runner.stop_tracing`."""
        self.fallback.stop_tracing(reason)

    def run(
        self, states: ClientState, broadcast: Broadcast, plan: CohortWork
    ) -> tuple[ClientState, Upload]:
        """See `Runner.run`. In a stack this waits until the clients of all runs can train."""
        if self.client.has_mutable_component:
            # A batch calls the components of only one of its runs.
            return self.fallback.run(states, broadcast, plan)
        stacked_result = submit_and_wait(CohortTrainingRequest(self, states, broadcast, plan))
        return stacked_result or self.fallback.run(states, broadcast, plan)

    def gradients(
        self, models: Tensor, parts: LocalParts, examples: list[IntArray], keys: IntArray
    ) -> Tensor:
        """See `Runner.gradients`."""
        return self.fallback.gradients(models, parts, examples, keys)


class CohortTrainingRequest(NamedTuple):
    """A run's request to `SweepBatcher` to train the S clients of its current round.

    Attributes:
        runner: The requesting runner.
        states: The clients' states, every tensor [S, ...].
        broadcast: What the clients receive, every tensor [S, ...].
        work: The clients' mini-batches and learning rates.
    """

    runner: BatchedRunner
    states: ClientState
    broadcast: Broadcast
    work: CohortWork
