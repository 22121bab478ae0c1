"""Train the clients of several sweep jobs together, as one batch."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from fedlocal.builders.job import Job
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.rounds.simulation import Simulation
from fedlocal.runtime import Vmapped
from fedlocal.runtime.stacked.batched_runtime import BatchedRuntime, run_in_lockstep
from fedlocal.runtime.stacked.batcher import SweepBatcher
from fedlocal.settings.known_keys import Role, list_keys
from fedlocal.tracking.wandb_sharing import activate_current_run
from fedlocal.utils.machine.interrupt import Interrupted


def enable_cross_job_batching(job: Job, config: Mapping[str, Any], folder_name: str) -> Job:
    """Return the job with a runtime that batches it with jobs of a compatible `config`, if any."""
    sim = job.simulation
    if job.engine is not None or not isinstance(sim, Simulation):
        return job
    # Workers read ahead for one streamed run at a time.
    if not isinstance(runtime := sim.runtime, Vmapped) or isinstance(sim.clients.x, StreamedInputs):
        return job
    # A batch computes the local steps of all its runs with the objective of the first one.
    shared = list_keys(Role.STACKED)
    key = {name: json.dumps(config.get(name), sort_keys=True, default=str) for name in shared}
    # The noise may follow from the number of rounds, so equal settings do not suffice.
    key["privacy"] = repr(sim.objective.private)
    batched = BatchedRuntime(runtime, sim.objective, key, folder_name)
    return replace(job, simulation=replace(sim, runtime=batched))


def train_jobs_in_lockstep[T](jobs: Sequence[Callable[[], T]]) -> list[T]:
    """Run sweep jobs in lockstep, and return their results.

    The local steps of compatible jobs' clients are computed together, as one vectorized batch.

    Raises:
        Interrupted: A signal arrived; it is raised once every job has finished its current round.
    """

    def catch_interrupt(job: Callable[[], T]) -> T | Interrupted:
        try:
            return job()
        except Interrupted as stop:
            return stop

    runs = [partial(catch_interrupt, job) for job in jobs]
    results = run_in_lockstep(runs, SweepBatcher().train, before_turn=activate_current_run)
    for result in results:
        if isinstance(result, Interrupted):
            raise result
    return cast("list[T]", results)
