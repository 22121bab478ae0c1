"""The default interval of evaluations, with which evaluation does not outweigh training.

The rule counts examples. An evaluated example costs a forward pass, and a trained one about three.
It compares with eight clients that take plain steps, so neither the method, K, the redundancy nor
the device matters, and the runs of a comparison are evaluated in the same rounds.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from itertools import cycle, islice
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fedlocal.api.definition import Algorithm, Observation
from fedlocal.api.run_data import RunData
from fedlocal.data.clients.batches import is_per_client_batch_size, list_batch_sizes
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.rounds.cohorts.cohort import compute_scheduled_steps
from fedlocal.rounds.evaluations.scoring import Evaluate
from fedlocal.rounds.metrics import LOCAL_LOSS
from fedlocal.runs.checkpoints.checkpoint import has_checkpoint
from fedlocal.runs.record.record import load_record
from fedlocal.slots.period import Epochs, GeometricPeriod, Period
from fedlocal.slots.period.adaptive import iter_nested_periods
from fedlocal.utils.files.run_layout import CHECKPOINT

_MIN_EVALUATIONS = 20
_CLIENTS = 8
# A quarter of the three passes of a trained example.
_EVALUATED_PER_TRAINED = 0.75


class ExampleCounts(NamedTuple):
    """The numbers that decide how often a run can afford an evaluation.

    Attributes:
        rounds: The planned rounds.
        steps: A client's local steps in all of them; unused with local epochs.
        batch_sizes: The clients' batch sizes, repeated in turn; 0 for full batches.
        train_examples: The distinct training examples of all clients.
        held_out_examples: The examples of the test and validation sets; may be infinite.
    """

    rounds: int
    steps: float
    batch_sizes: Sequence[int]
    train_examples: int
    held_out_examples: float


def choose_interval(sim: AnySimulation, work: ExampleCounts, least: int = 1) -> int:
    """Return the shortest interval, from `least` on, that a run can afford.

    Its evaluations cost at most a quarter of its training. Before both comes the rule that a run
    has 20 evaluations, or one in every round.
    """
    size = work.train_examples
    if isinstance(period := _get_innermost_period(sim), Epochs):
        trained = work.rounds * period.epochs * size
    else:
        batches = sum(islice(cycle(work.batch_sizes), _CLIENTS))
        trained = work.steps * min(batches or size, size)
    # A server has no training examples of other machines.
    sample = min(sim.evaluate.train_examples or size, size) if sim.clients.here is None else 0
    evaluated = max(1, sample + work.held_out_examples)
    count = max(_MIN_EVALUATIONS, int(_EVALUATED_PER_TRAINED * trained / evaluated))
    longest = (work.rounds - 1) // (_MIN_EVALUATIONS - 1)
    return max(1, min(max(least, ceil(work.rounds / count)), longest))


def depends_on_evaluations(sim: AnySimulation) -> bool:
    """Return whether the evaluations decide a run's end, its best round or its local steps."""
    period = _get_innermost_period(sim)
    observes = type(period).observe is not Period.observe and period.column != LOCAL_LOSS
    return sim.goal.is_set or sim.keep_best is not None or observes


def fill_default_interval[Sim: AnySimulation](sim: Sim, algorithm: Algorithm, data: RunData) -> Sim:
    """Return a run of `simulate` with an interval of evaluations, if it states none."""
    if sim.evaluate.every is not None:
        return sim
    if depends_on_evaluations(sim):
        return replace_interval(sim, 1)
    rounds = estimate_rounds(sim)
    # The run has a list only for its K clients, and a loader's size in place of a single one.
    is_listed = is_per_client_batch_size(algorithm.batch_size)
    work = ExampleCounts(
        rounds=rounds,
        steps=_get_innermost_period(sim).steps_in(rounds) or rounds * _estimate_period(sim),
        batch_sizes=list_batch_sizes(algorithm.batch_size if is_listed else data.batch_sizes),
        train_examples=len(data.clients.x),
        held_out_examples=sum(len(one.x) for one in (data.test, data.validation) if one),
    )
    return replace_interval(sim, choose_interval(sim, work))


def keep_stored_interval(folder: Path, observation: Observation) -> Observation:
    """Return a call's settings with its stored run's interval, unless they or a goal state one."""
    evaluate = observation.evaluate or Evaluate()
    checkpoint = folder.expanduser() / CHECKPOINT
    has_goal = observation.goal is not None and observation.goal.is_set
    if evaluate.every is not None or has_goal or not has_checkpoint(checkpoint):
        return observation
    every = record.evaluation_interval if (record := load_record(checkpoint)) else 1
    return replace(observation, evaluate=replace(evaluate, every=every))


def replace_interval[Sim: AnySimulation](sim: Sim, every: int) -> Sim:
    """Return a run that is evaluated after each `every` rounds."""
    return replace(sim, evaluate=replace(sim.evaluate, every=every))


def estimate_rounds(sim: AnySimulation) -> int:
    """Return the rounds of a run, also of one that ends at a number of steps."""
    if sim.max_steps is None:
        return sim.rounds
    steps_in: Any = _get_innermost_period(sim).steps_in
    if steps_in(1) is not None:
        return bisect_left(range(sim.rounds), sim.max_steps, key=steps_in)
    return min(sim.rounds, ceil(sim.max_steps / _estimate_period(sim)))


def count_first_round_steps(sim: AnySimulation) -> int:
    """Return the local steps of the busiest client in the first round."""
    if isinstance(sim, MethodSimulation):
        return sim.data.count_steps(int(sim.clients.sizes.argmax()), 0, sim.seed)
    clients = np.arange(len(sim.clients))
    return int(compute_scheduled_steps(sim, sim.strategy.period.init(), 0, clients).max())


def _estimate_period(sim: AnySimulation) -> float:
    """Return the local steps in a round, for a period whose steps are not known in advance."""
    period = _get_innermost_period(sim)
    return period.mean if isinstance(period, GeometricPeriod) else count_first_round_steps(sim)


def _get_innermost_period(sim: AnySimulation) -> Period:
    period = sim.data.period if isinstance(sim, MethodSimulation) else sim.strategy.period
    *_, innermost = iter_nested_periods(period)
    return innermost
