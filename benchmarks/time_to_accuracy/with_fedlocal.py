"""Train with `runtime=distributed`, and fit the clock that predicts it."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import Any

import torch.distributed as dist

import fedlocal
import strategies
from benchmarks.links import read_time_and_bytes
from benchmarks.time_to_accuracy.protocol import (
    BATCH_SIZE,
    MAX_STEPS,
    PROBE_LR,
    TARGET_ACCURACY,
    TUNING_SEED,
    TWO_BIT_VRL_SGD,
)
from benchmarks.time_to_accuracy.task import Arrival, Examples, Timing, Training
from fedlocal.cli import clock as clock_command
from fedlocal.slots.compress import BinMeans, TopK, link
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy

# These determine the fixed cost, the time of a step, the bandwidth and the compressors' times.
PROBES = (
    ("local_sgd", {"period": 2}),
    ("local_sgd", {"period": 64}),
    ("local_sgd", {"period": 2, "momentum": 0.5, "buffers": "average"}),
    ("double_compression", {"period": 2}),
    (TWO_BIT_VRL_SGD, {"period": 2}),
)
PROBE_ROUNDS = 30


@dataclass
class FedlocalTraining(Training):
    """Calls of `simulate`; `clock` is the file of a fitted clock."""

    clock: Path | None = None

    def train_to_target(self, held_out: Examples) -> Arrival | None:
        goal = fedlocal.Goal(target=TARGET_ACCURACY)
        rounds = MAX_STEPS // self.period
        every = self.evaluation_steps // self.period
        result = self.simulate(self.build_strategy(), rounds, every, test=held_out, goal=goal)
        last = result.history[-1]
        if (last.get("test_accuracy") or 0) < TARGET_ACCURACY:
            return None
        return Arrival(last["round"] * self.period, last["local_loss"])

    def time_rounds(self, rounds: int) -> Timing:
        ends: list[float] = []
        nbytes = 0

        def record_round() -> None:
            nonlocal nbytes
            ends.append(perf_counter() - start)
            if len(ends) == rounds:
                nbytes = read_time_and_bytes()[1] - bytes_before

        clock = self.clock and fedlocal.read_clock(self.clock)
        start, bytes_before = read_time_and_bytes()
        period = _build_reporting_period(self.period, record_round)
        strategy = replace(self.build_strategy(), period=period)
        # The last round is always evaluated, so one more follows the timed rounds.
        rows = self.simulate(strategy, rounds + 1, rounds + 1, clock=clock).history
        if len(ends) != len(rows):
            raise RuntimeError(f"{len(rows)} rounds reported {len(ends)} ends")
        last = rows[rounds - 1]
        timing = Timing(ends[:rounds], nbytes, last["local_loss"])
        if clock is None:
            return timing
        omitted = ends[0] - rows[0]["sim_seconds"]
        return timing._replace(predicted=last["sim_seconds"], start=omitted)

    def build_strategy(self) -> Strategy:
        """Return the method with the settings of this trial."""
        settings = dict(self.trial)
        if self.method == TWO_BIT_VRL_SGD:
            uplink = link(BinMeans(bits=2, sigmas=6.0), error_feedback=True, per_layer=True)
            return strategies.vrl_sgd(**settings, uplink=uplink)
        if ratio := settings.pop("ratio", None):
            settings |= {"uplink": TopK(ratio), "downlink": TopK(ratio)}
        return getattr(strategies, self.method)(**settings)

    def simulate(
        self, strategy: Strategy, rounds: int, every: int, **options: Any
    ) -> fedlocal.Result:
        """Run some rounds, with an evaluation after each `every` of them."""
        return fedlocal.simulate(
            self.create_model(),
            self.clients,
            # The methods of torch take the plain mean.
            strategy.fill_weights("uniform"),
            rounds,
            BATCH_SIZE,
            seed=self.seed,
            runtime="distributed",
            batch_order="round",
            device="cpu",
            evaluate=fedlocal.Evaluate(every, train_examples=BATCH_SIZE),
            progress=False,
            **options,
        )


def fit_clock(clients: list[Examples], path: Path) -> None:
    """Write a clock for the present link; both ranks call this."""
    with TemporaryDirectory() as probes:
        for index, (method, settings) in enumerate(PROBES):
            training = FedlocalTraining(method, settings | {"lr": PROBE_LR}, clients, TUNING_SEED)
            result = training.simulate(training.build_strategy(), PROBE_ROUNDS, PROBE_ROUNDS)
            if dist.get_rank() == 0:
                result.save(Path(probes, str(index)))
        if dist.get_rank() == 0:
            clock_command.main([probes, "--out", str(path)])
    dist.barrier()


def _build_reporting_period(steps: int, report: Callable[[], None]) -> ConstantPeriod:
    """Return a period that calls `report` after each round.

    With `on_round`, each round would take a further gradient, to look for changes of the loss.
    """

    @dataclass(frozen=True)
    class ReportingPeriod(ConstantPeriod):
        def observe(self, state: Any, metrics: Any) -> Any:
            report()
            return state

    return ReportingPeriod(steps)
