"""Tune each method, and time its best trial."""

import json
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from math import inf, isclose
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import torch.distributed as dist

from benchmarks.time_to_accuracy.protocol import (
    PROBE_LR,
    SEEDS,
    TIMED_ROUNDS,
    TIMED_STEPS,
    TORCH_TRIALS,
    TRIALS,
    TUNING_SEED,
    WARM_UP_ROUNDS,
)
from benchmarks.time_to_accuracy.task import Arrival, Data, Timing, Training
from benchmarks.time_to_accuracy.with_fedlocal import FedlocalTraining, fit_clock
from benchmarks.time_to_accuracy.with_torch import TorchTraining


class Case(NamedTuple):
    """A run, whose weights do not depend on the link."""

    partition: str
    method: str
    trial: dict[str, Any]
    seed: int


class Outcome(NamedTuple):
    """A final run; `steps` and `timing` are None if it did not reach the target."""

    case: Case
    steps: int | None = None
    timing: Timing | None = None


class Benchmark:
    """The measurements for one link, which a folder keeps so that none is made twice.

    Both ranks run the four public methods together, in their order here. The first and the third
    may run on any link. Afterward, a single process can read the result of `time_final_runs`.
    """

    def __init__(self, data: Data, folder: Path, link: str, partitions: Sequence[str]) -> None:
        self._data = data
        self._link = link
        self._rows = [*product(partitions, TRIALS)]
        self._clock = folder / f"{link}.json"
        self._file = folder / "measurements.jsonl"
        lines = self._file.read_text().splitlines() if self._file.exists() else []
        self._known = dict(map(json.loads, lines))
        self._warm_methods: set[str] = set()

    def find_trial_steps(self) -> None:
        """Train all trials to the target."""
        for row in self._rows:
            for case in _list_trials(*row):
                self._find_arrival(case)

    def rank_trials(self) -> list[list[Case]]:
        """Return each method's trials, the fastest first."""
        return [sorted(_list_trials(*row), key=self._estimate_seconds) for row in self._rows]

    def choose_final_runs(self) -> list[Case]:
        """Train and return one trial of each method with each seed.

        The methods take turns, so a slow minute hits only one seed.
        """
        chosen = [self._choose_trial(trials) for trials in self.rank_trials()]
        cases = [case._replace(seed=seed) for seed in SEEDS for case in chosen]
        for case in cases:
            self._find_arrival(case)
        return cases

    def time_final_runs(self) -> list[Outcome]:
        """Fit a clock, and repeat the final runs without evaluations."""
        fit = partial(fit_clock, self._data.clients["IID"], self._clock)
        self._compute_once(f"clock {self._link}", fit)
        return [self._find_outcome(case) for case in self.choose_final_runs()]

    def _choose_trial(self, ranked: list[Case]) -> Case:
        """Return the first trial that reaches the target with every seed, or else the first."""
        for case in ranked:
            if all(self._find_arrival(case._replace(seed=seed)) for seed in (TUNING_SEED, *SEEDS)):
                return case
        return ranked[0]

    def _find_arrival(self, case: Case) -> Arrival | None:
        held_out = self._data.validation if case.seed == TUNING_SEED else self._data.test
        train = partial(self._create_training(case).train_to_target, held_out)
        found = self._compute_once(f"steps {case}", train)
        return None if found is None else Arrival(*found)

    def _estimate_seconds(self, case: Case) -> float:
        arrival = self._find_arrival(case)
        if arrival is None:
            return inf
        # All learning rates and partitions share one measurement.
        probe = case._replace(partition="IID", trial=case.trial | {"lr": PROBE_LR})
        measure = partial(_measure_step_seconds, self._create_training(probe))
        return arrival.steps * self._compute_once(f"step seconds {self._link} {probe}", measure)

    def _find_outcome(self, case: Case) -> Outcome:
        arrival = self._find_arrival(case)
        if arrival is None:
            return Outcome(case)
        time_case = partial(self._time_case, case, arrival.steps)
        timing = Timing(*self._compute_once(f"timing {self._link} {case}", time_case))
        if not isclose(timing.loss, arrival.loss, rel_tol=1e-5):
            raise RuntimeError(f"the timed run differs from the evaluated one: {case}")
        return Outcome(case, arrival.steps, timing)

    def _time_case(self, case: Case, steps: int) -> Timing:
        training = self._create_training(case, self._clock)
        if case.method not in self._warm_methods:
            # The first call imports much of its library.
            training.time_rounds(WARM_UP_ROUNDS)
            self._warm_methods.add(case.method)
        dist.barrier()
        return training.time_rounds(steps // training.period)

    def _create_training(self, case: Case, clock: Path | None = None) -> Training:
        clients = self._data.clients[case.partition]
        if case.method in TORCH_TRIALS:
            return TorchTraining(case.method, case.trial, clients, case.seed)
        return FedlocalTraining(case.method, case.trial, clients, case.seed, clock)

    def _compute_once(self, key: str, compute: Callable[[], Any]) -> Any:
        """Return the stored or the computed value of rank 0."""
        if key not in self._known:
            values = [compute()]
            dist.broadcast_object_list(values)
            self._known[key] = values[0]
            if dist.get_rank() == 0:
                print(key, file=sys.stderr)
                with self._file.open("a") as file:
                    file.write(json.dumps([key, *values]) + "\n")
        return self._known[key]


def _list_trials(partition: str, method: str) -> list[Case]:
    return [Case(partition, method, trial, TUNING_SEED) for trial in TRIALS[method]]


def _measure_step_seconds(training: Training) -> float:
    """Return the median time of a round after the warm-up, divided by its steps."""
    rounds = max(TIMED_ROUNDS, TIMED_STEPS // training.period)
    ends = training.time_rounds(WARM_UP_ROUNDS + rounds).round_ends
    return median(np.diff(ends)[-rounds:].tolist()) / training.period
