"""Values that the experiments compute from a finished run, given all runs of its experiment."""

from collections.abc import Sequence
from functools import cache
from math import nan
from statistics import fmean

import numpy as np
import torch
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

from fedlocal.data import digits, quadratic
from fedlocal.report.runs import FinishedRun
from fedlocal.utils.user_code import read_signature

OBJECTIVE = "train_objective"


def measure_final_error(run: FinishedRun, runs: Sequence[FinishedRun]) -> float:
    """Return the last objective of logistic regression on digits, less its minimum."""
    return run.history[-1][OBJECTIVE] - solve_logistic(float(run.get_setting("model.l2")))


def measure_late_error(run: FinishedRun, runs: Sequence[FinishedRun]) -> float:
    """Return the mean of that error over the last quarter of the run."""
    minimum = solve_logistic(float(run.get_setting("model.l2")))
    return average_tail(run, OBJECTIVE, 1 / 4) - minimum


def measure_quadratic_error(run: FinishedRun, runs: Sequence[FinishedRun]) -> float:
    """Return the mean loss above the minimum of `dataset=quadratic` in a run's second half."""
    settings = run.summary["config"]["dataset"]
    problem = quadratic(**{key: settings[key] for key in read_signature(quadratic).parameters})
    _, squared_residual, *_ = np.linalg.lstsq(problem.x_train.numpy(), problem.y_train.numpy())
    minimum = squared_residual.item() / (2 * len(problem.y_train))
    return average_tail(run, "train_loss", 1 / 2) - minimum


def measure_late_objective(run: FinishedRun, runs: Sequence[FinishedRun]) -> float:
    """Return the mean objective over the last tenth of the run."""
    return average_tail(run, OBJECTIVE, 1 / 10)


def measure_time_to_baseline(run: FinishedRun, runs: Sequence[FinishedRun]) -> float:
    """Return when a run first reaches the late objective of H=1 with its seed and partition."""
    (baseline,) = (
        other
        for other in runs
        if other.get_setting("H") == "1"
        and other.seed == run.seed
        and other.get_setting("partition") == run.get_setting("partition")
    )
    target = measure_late_objective(baseline, runs)
    evaluated = (row for row in run.history if row[OBJECTIVE] is not None)
    return next((row["sim_seconds"] for row in evaluated if row[OBJECTIVE] <= target), nan)


def measure_megabytes(run: FinishedRun, runs: Sequence[FinishedRun]) -> float:
    """Return the megabytes of both directions."""
    last = run.history[-1]
    return (last["uplink_bytes"] + last["downlink_bytes"]) / 1e6


def average_tail(run: FinishedRun, metric: str, share: float) -> float:
    """Return the mean of a metric's evaluations in the last share of the simulated time."""
    # The factor excludes a round that ends at the start of the tail, however its time was rounded.
    start = (1 - share) * run.history[-1]["sim_seconds"] * (1 + 1e-9)
    tail = (row[metric] for row in run.history if row["sim_seconds"] > start)
    return fmean(value for value in tail if value is not None)


@cache
def solve_logistic(l2: float) -> float:
    """Return the least objective of logistic regression on digits, with a regularized bias."""
    data = digits()
    inputs = torch.nn.functional.pad(data.x_train.double(), (0, 1), value=1).numpy()
    labels = data.y_train.numpy()
    solver = LogisticRegression(
        alpha=l2 * len(labels), fit_intercept=False, solver="newton-cg", tol=1e-10
    )
    solver.fit(inputs, labels)
    return log_loss(labels, solver.predict_proba(inputs)) + l2 / 2 * np.sum(solver.coef_**2)
