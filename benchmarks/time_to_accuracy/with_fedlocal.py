"""Train with `runtime=distributed`, and fit the clock that predicts it."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch.distributed as dist

import fedlocal
import strategies
from benchmarks.link_rounds import read_time_and_bytes
from benchmarks.time_to_accuracy.protocol import BATCH_SIZE, MAX_STEPS, TARGET_ACCURACY, TUNING_SEED
from benchmarks.time_to_accuracy.task import Arrival, Examples, Timing, Training
from fedlocal.cli import clock as clock_command
from fedlocal.slots.compress import TopK

# These determine the fixed cost, the time of a step, the bandwidth and the time of top-k.
PROBES = (
    ("local_sgd", {"period": 2}),
    ("local_sgd", {"period": 64}),
    ("local_sgd", {"period": 2, "momentum": 0.5, "buffers": "average"}),
    ("double_compression", {"period": 2}),
)
PROBE_ROUNDS = 30


@dataclass
class FedlocalTraining(Training):
    """Calls of `simulate`; `clock` is the file of a fitted clock."""

    clock: Path | None = None

    def train_to_target(self, held_out: Examples) -> Arrival | None:
        period = self.trial["period"]
        goal = fedlocal.Goal(target=TARGET_ACCURACY)
        every = self.evaluation_steps // period
        last = self.simulate(MAX_STEPS // period, every, test=held_out, goal=goal).history[-1]
        if (last.get("test_accuracy") or 0) < TARGET_ACCURACY:
            return None
        return Arrival(last["round"] * period, last["local_loss"])

    def time_steps(self, steps: int) -> Timing:
        rounds = steps // self.trial["period"]
        clock = self.clock and fedlocal.read_clock(self.clock)
        marks = [read_time_and_bytes()]
        # The last round is always evaluated, so one more follows the timed rounds.
        rows = self.simulate(
            rounds + 1,
            rounds + 1,
            on_round=lambda _: marks.append(read_time_and_bytes()),
            clock=clock,
        ).history
        seconds, nbytes = np.subtract(marks, marks[0]).T.tolist()
        last = rows[rounds - 1]
        timing = Timing(seconds[rounds], int(nbytes[rounds]), last["local_loss"])
        if clock is None:
            return timing
        start = seconds[1] - rows[0]["sim_seconds"]
        return timing._replace(predicted=last["sim_seconds"], start=start)

    def simulate(self, rounds: int, every: int, **options: Any) -> fedlocal.Result:
        """Run some rounds, with an evaluation after each `every` of them."""
        settings = dict(self.trial)
        if ratio := settings.pop("ratio", None):
            settings |= {"uplink": TopK(ratio), "downlink": TopK(ratio)}
        return fedlocal.simulate(
            self.create_model(),
            self.clients,
            getattr(strategies, self.method)(**settings),
            rounds,
            BATCH_SIZE,
            seed=self.seed,
            runtime="distributed",
            device="cpu",
            evaluate=fedlocal.Evaluate(every, train_examples=BATCH_SIZE),
            progress=False,
            **options,
        )


def fit_clock(clients: list[Examples], path: Path) -> None:
    """Write a clock for the present link; both ranks call this."""
    probes = path.with_suffix("")
    for index, (method, settings) in enumerate(PROBES):
        training = FedlocalTraining(method, settings | {"lr": 0.1}, clients, TUNING_SEED)
        result = training.simulate(PROBE_ROUNDS, PROBE_ROUNDS)
        if dist.get_rank() == 0:
            result.save(probes / str(index))
    if dist.get_rank() == 0:
        clock_command.main([str(probes), "--out", str(path)])
    dist.barrier()
