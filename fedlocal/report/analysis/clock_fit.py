"""Fit a timing model (clock) to the measured round times of distributed or deployed runs."""

import re
from collections.abc import Iterator
from math import ceil
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
from scipy.optimize import least_squares, nnls

from fedlocal.report.analysis.clocks import read_ledger
from fedlocal.report.analysis.metrics import is_evaluation_metric
from fedlocal.report.runs import FinishedRun
from fedlocal.rounds.client.monitors import find_last_trace_check_round
from fedlocal.rounds.clock.fitted import (
    PROCESS_NAMES,
    FittedClock,
    RoundLoad,
    Workload,
    count_round_load,
    read_workload,
)
from fedlocal.utils.arrays import FloatArray

MIN_ROUNDS = 3
# A round that takes this many times the median was disturbed, for example by a resume.
OUTLIER_FACTOR = 3
# A term needs a run in which this share of its largest quantity is independent of the other terms.
MIN_VARIATION = 0.05
# Bytes per second of a link that takes no measurable time.
MAX_BANDWIDTH = 1e12


class RunTiming(NamedTuple):
    """The measured round time of a distributed or deployed run.

    Attributes:
        label: Label of the run.
        runtime: "distributed" or "deployed".
        processes: Number of ranks or sites.
        workload: The run's model, batch size, clients and message sizes.
        loads: Computation and communication of each measured round.
        seconds: Mean wall time of the measured rounds.
    """

    label: str
    runtime: str
    processes: int
    workload: Workload
    loads: list[RoundLoad]
    seconds: float

    @property
    def steps(self) -> float:
        """Mean number of local steps per round in the busiest process."""
        return fmean(load.steps for load in self.loads)


def read_run_timing(run: FinishedRun) -> RunTiming:
    """Extract a finished run's mean wall time per round and its workload, to fit a timing model.

    Rounds with evaluation, warm-up or checks are left out, as are the last round and rounds that
    took more than three times the median.

    Raises:
        ValueError: The run is unsuitable, for example because it used one process, diverged, or has
            too few usable rounds.
    """
    if sites := run.summary.get("sites"):
        runtime, processes = "deployed", len(sites)
    else:
        ranks = re.match(r"(\d+) processes, each", str(run.summary.get("executor")))
        runtime, processes = "distributed", int(ranks[1]) if ranks else 1
    if runtime == "distributed" and processes < 2:
        raise ValueError(
            "one process trained all clients; repeat the run with runtime=distributed on several"
            " ranks, or in a deployment"
        )
    workload = read_workload(run.summary)
    if run.diverged:
        raise ValueError("the run has diverged; repeat it with a lower lr")
    records = read_ledger(run).records
    seconds = np.diff([0.0, *(row.get("wall_seconds") or np.nan for row in run.history)])
    if len(records) != len(seconds) or not (seconds > 0).all():
        raise ValueError("wall_seconds does not increase in each round; repeat the run")
    usable = [index for index, row in enumerate(run.history[:-1]) if _is_training_only_round(row)]
    if len(usable) < MIN_ROUNDS:
        raise ValueError(
            f"a measurement needs {MIN_ROUNDS} rounds without warm-up, checks or an evaluation, and"
            f" the run has {len(usable)}; repeat it with rounds=15 evaluate.every=15"
        )
    limit = OUTLIER_FACTOR * np.median(seconds[usable])
    usable = [index for index in usable if seconds[index] <= limit]
    loads = [count_round_load(workload, records[index], runtime, processes) for index in usable]
    return RunTiming(run.label, runtime, processes, workload, loads, fmean(seconds[usable]))


def predict_round_seconds(clock: FittedClock, run: RunTiming) -> float:
    """Return the mean seconds per round that a fitted timing model predicts for a run.

    Raises:
        ValueError: The clock was fitted to another runtime or number of processes.
    """
    if _describe_processes(clock) != _describe_processes(run):
        raise ValueError(
            f"the clock was fitted to {_describe_processes(clock)}, not"
            f" {_describe_processes(run)}; fit a clock to runs like this one"
        )
    return fmean(map(clock.bind(run.workload).predict_seconds, run.loads))


def fit_clock(runs: list[RunTiming]) -> FittedClock:
    """Fit a timing model (clock) to the measured mean round times of some runs.

    The model has a cost per round, per byte, per local step and per compressed message. The fit
    minimizes the squared relative error.

    Raises:
        ValueError: The runs differ in processes, model or batch size, or vary too little to
            determine every cost.
    """
    _check_same_setup(runs)
    compressors = sorted({kind for run in runs for load in run.loads for kind in load.encodings})
    quantities = np.array([_build_timing_features(run, compressors) for run in runs])
    scales = np.maximum(quantities.max(0), 1)
    # Overlap hides either the steps or the bytes. The other runs are linear in all terms.
    is_linear = np.array([not any(load.early_bytes for load in run.loads) for run in runs])
    design = quantities * is_linear[:, None] / scales
    if missing := [*_suggest_missing_runs(design, compressors, runs)]:
        raise ValueError(f"these runs cannot determine the clock; add {'; and '.join(missing)}")
    measured = np.array([run.seconds for run in runs])
    longest_run = max(runs, key=lambda run: run.steps)

    def build_clock(scaled_terms: FloatArray) -> FittedClock:
        *per_encoding, per_round, per_byte, per_step = (scaled_terms / scales).tolist()
        return FittedClock(
            runtime=longest_run.runtime,
            processes=longest_run.processes,
            model=longest_run.workload.model,
            batch_size=longest_run.workload.batch_size,
            clients=longest_run.workload.clients,
            step=longest_run.workload.step,
            seconds_per_round=per_round,
            seconds_per_step=per_step,
            bandwidth_bytes=1 / max(per_byte, 1 / MAX_BANDWIDTH),
            seconds_per_encoding=dict(zip(compressors, per_encoding, strict=True)),
        )

    def compute_errors(scaled_terms: FloatArray) -> FloatArray:
        clock = build_clock(scaled_terms)
        return np.array([predict_round_seconds(clock, run) for run in runs]) / measured - 1

    start, _ = nnls(design / measured[:, None], np.ones(len(runs)))
    solution = least_squares(compute_errors, start, bounds=(0, np.inf), method="dogbox")
    return build_clock(solution.x)


def _is_training_only_round(row: dict[str, Any]) -> bool:
    """Return whether a round has no evaluation, and neither builds nor verifies a traced step."""
    is_evaluated = any(
        row[key] is not None for key in row if key == "train_loss" or is_evaluation_metric(key)
    )
    return not is_evaluated and find_last_trace_check_round(row["round"]) != row["round"]


def _describe_processes(setup: RunTiming | FittedClock) -> str:
    """Return the number and kind of processes of a run or timing model, such as "4 ranks"."""
    return f"{setup.processes} {PROCESS_NAMES[setup.runtime]}"


def _check_same_setup(runs: list[RunTiming]) -> None:
    """Raise ValueError unless all runs have the same processes, model and batch size."""

    def describe(run: RunTiming) -> tuple[str, ...]:
        return _describe_processes(run), run.workload.model, f"batch_size={run.workload.batch_size}"

    for run in runs:
        for first, other in zip(describe(runs[0]), describe(run), strict=True):
            if first != other:
                raise ValueError(
                    f"{runs[0].label} has {first}, and {run.label} has {other}; fit a separate"
                    " clock for each"
                )


def _build_timing_features(run: RunTiming, compressors: list[str]) -> list[float]:
    """Return the means per round of: each compressor's messages, exchanges, bytes and steps."""
    return [
        *(fmean(load.encodings[kind] for load in run.loads) for kind in compressors),
        fmean(load.exchanges for load in run.loads),
        fmean(load.early_bytes + load.late_bytes for load in run.loads),
        run.steps,
    ]


def _suggest_missing_runs(
    design_matrix: FloatArray, compressors: list[str], runs: list[RunTiming]
) -> Iterator[str]:
    """Yield advice on which run to add for each timing coefficient that cannot be fitted yet.

    A coefficient is undetermined if its column of `design_matrix`, [runs, terms], is nearly a
    linear combination of the earlier columns.
    """
    period = max(run.steps / ceil(run.workload.clients / run.processes) for run in runs)
    # Averaged momentum doubles the bytes in every runtime, and needs no compressor.
    has_doubled = any(run.workload.report_bytes >= run.workload.upload_range[1] / 3 for run in runs)
    momentum = "" if has_doubled else " strategy.momentum=0.5 strategy.buffers=average"
    remedies = [
        *(f"strategy=fedavg and only the uplink {kind}, for its time" for kind in compressors),
        "strategy=local_sgd H=2, for the fixed cost of a round",
        f"strategy=local_sgd H=2{momentum}, for the bandwidth",
        f"strategy=local_sgd H={max(64, round(2 * period))}, for the time of a step",
    ]
    determined: list[int] = []
    for index, remedy in enumerate(remedies):
        earlier = design_matrix[:, determined]
        column = design_matrix[:, index]
        residual = column - earlier @ np.linalg.lstsq(earlier, column, None)[0]
        if np.abs(residual).max() < MIN_VARIATION:
            yield f"a run with {remedy}"
        else:
            determined.append(index)
