"""A long run of fedlocal, in the round loop of `simulate`."""

from typing import Any

import fedlocal
import strategies
from benchmarks.gpu_rounds.cases import LEARNING_RATE, AfterRound, Task
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.runs.callbacks.base import OnRound
from fedlocal.runs.driver import drive_run
from fedlocal.runs.trainers import create_trainer

# The run is planned for this many rounds, and ended when it has been measured.
PLANNED_ROUNDS = 1000


def train_with_fedlocal(task: Task, after_round: AfterRound, method: str, **settings: Any) -> None:
    """Train with a function of `strategies`; `settings` are those of `Vmapped`."""
    case = task.case
    period = {"period": case.steps} if case.concentration is None else {"epochs": 1}
    strategy = getattr(strategies, method)(LEARNING_RATE, **period)
    clients = list(zip(task.x.split(task.sizes), task.y.split(task.sizes), strict=True))
    sim = prepare(
        Problem(task.model, clients),
        Algorithm(strategy, PLANNED_ROUNDS, case.batch),
        Environment(runtime=fedlocal.Vmapped(**settings), device=str(task.device)),
        Observation(fedlocal.Evaluate(every=PLANNED_ROUNDS)),
    )
    run = create_trainer(sim).begin()

    def report_round(_: object) -> None:
        after_round(run.progress.executor, lambda: run.trainer.build_model(run.progress))

    # With a callback, `simulate` would take a further gradient in every round.
    drive_run(run, [OnRound(report_round)])
    raise RuntimeError(f"the run ended early: {run.progress.state.divergence}")
