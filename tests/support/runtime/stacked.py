"""Run simulations stacked and alone, and compare their states."""

from dataclasses import replace
from functools import partial

from fedlocal import Vmapped
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.trainers import run_to_completion
from fedlocal.runtime.stacked.batched_runtime import BatchedRuntime, run_in_lockstep
from fedlocal.runtime.stacked.batcher import SweepBatcher
from tests.support.problems import ragged
from tests.support.runs import largest_difference


def batched(sim, name="0", **group_key):
    return replace(sim, runtime=BatchedRuntime(sim.runtime, sim.objective, group_key, name))


def stack(sims):
    """The runs' final states, and what trained them together."""
    batcher = SweepBatcher()
    courses = run_in_lockstep(
        [partial(run_to_completion, sim, initial_progress(sim)) for sim in sims], batcher.train
    )
    return [progress.state for progress in courses], batcher


def alone(sims):
    return [run_to_completion(sim, initial_progress(sim)).state for sim in sims]


def simulation(strategy, seed=3, **options):
    return replace(ragged.simulation(strategy, Vmapped(), **options), seed=seed)


def assert_same(sims):
    """Run end stacked as they end alone; returns what trained them together."""
    outcomes, batcher = stack([batched(sim) for sim in sims])
    for one, other in zip(outcomes, alone(sims), strict=True):
        assert largest_difference(one, other) < 1e-12
    return batcher
