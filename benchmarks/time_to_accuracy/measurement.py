"""Tune each method, and time its best trial. Both ranks run all of this together."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from math import inf, isclose
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist

from benchmarks.links import limit_link
from benchmarks.time_to_accuracy.protocol import (
    LINKS,
    PARTITIONS,
    SEEDS,
    TORCH_TRIALS,
    TRIALS,
    TUNING_SEED,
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
    """A final run; `timing` is None if it did not reach the target."""

    case: Case
    link: str
    timing: Timing | None


class Benchmark:
    """The measurements, which a folder keeps so that an interrupted benchmark continues."""

    def __init__(self, data: Data, folder: Path) -> None:
        self._data = data
        self._folder = folder
        self._file = folder / "measurements.jsonl"
        lines = self._file.read_text().splitlines() if self._file.exists() else []
        self._known = dict(map(json.loads, lines))

    def run(self) -> Iterator[Outcome]:
        """Yield all final runs. The methods take turns, so a slow minute hits only one seed."""
        # The first call of each library imports much of it.
        for method in ("local_sgd", "DDP with PowerSGD"):
            self._create_training(Case("IID", method, TRIALS[method][0], 0)).time_steps(64)
        cells = [*product(PARTITIONS, LINKS, TRIALS)]
        chosen = [self._choose_trial(*cell) for cell in cells]
        for link in LINKS:
            with _emulate_link(link):
                fit = partial(fit_clock, self._data.clients["IID"], self._folder / f"{link}.json")
                self._compute_once(f"clock {link}", fit)
        for seed in SEEDS:
            for (partition, link, method), trial in zip(cells, chosen, strict=True):
                case = Case(partition, method, trial, seed)
                clock = self._folder / f"{link}.json"
                yield Outcome(case, link, self._time_case(case, link, clock))

    def _choose_trial(self, partition: str, link: str, method: str) -> dict[str, Any]:
        """Return the best trial, by its time on the fast link plus that of its bytes on `link`.

        If no trial reaches the target, this is the first one.
        """

        def estimate_seconds(trial: dict[str, Any]) -> float:
            timing = self._time_case(Case(partition, method, trial, TUNING_SEED), "fast")
            if timing is None:
                return inf
            return timing.seconds + 8e-6 * timing.nbytes / (LINKS[link] or inf)

        return min(TRIALS[method], key=estimate_seconds)

    def _time_case(self, case: Case, link: str, clock: Path | None = None) -> Timing | None:
        training = self._create_training(case, clock)
        held_out = self._data.validation if case.seed == TUNING_SEED else self._data.test
        found = self._compute_once(f"steps {case}", partial(training.train_to_target, held_out))
        if found is None:
            return None
        arrival = Arrival(*found)
        with _emulate_link(link):
            time_steps = partial(training.time_steps, arrival.steps)
            timing = Timing(*self._compute_once(f"{link} {case}", time_steps))
        if not isclose(timing.loss, arrival.loss, rel_tol=1e-5):
            raise RuntimeError(f"the timed run differs from the evaluated one: {case}")
        return timing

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
                print(key, *values, file=sys.stderr)
                with self._file.open("a") as file:
                    print(json.dumps([key, *values]), file=file)
        return self._known[key]


@contextmanager
def _emulate_link(link: str) -> Iterator[None]:
    mbit = LINKS[link] if dist.get_rank() == 0 else None
    if mbit:
        limit_link(mbit)
    dist.barrier()
    yield
    dist.barrier()
    if mbit:
        subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)
