"""Run the checks of `fedlocal-check`, and print each section of the report when it is known."""

import gc
import logging
import platform
import re
import sys
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import chdir, contextmanager, nullcontext, redirect_stderr, redirect_stdout
from io import StringIO
from itertools import starmap
from logging.handlers import BufferingHandler
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Literal, NamedTuple

import torch
from safetensors.torch import load_file
from torch import Tensor

from fedlocal.builders.run import build
from fedlocal.cli.check.cases import (
    AUTOCAST,
    MEMORY_CAP,
    UNCAPTURABLE,
    DeviceTestCase,
    list_all_cases,
    list_lane_cases,
    list_quick_cases,
    write_language_model,
    write_synthetic_data_files,
)
from fedlocal.cli.check.speed import WORKLOADS, BenchmarkSize, benchmark_workload, track_peak_memory
from fedlocal.objective.precision import use_full_precision
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.progress import initial_progress
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.local_run import run_to_result
from fedlocal.runs.results.run_result import build_run_result
from fedlocal.runs.trainers import run_to_completion
from fedlocal.runtime.tracing import backends
from fedlocal.runtime.tracing.trace import shorten_error
from fedlocal.settings.compose import build_run_metadata, compose
from fedlocal.utils.files.reading import read_json
from fedlocal.utils.files.run_layout import MODEL, SUMMARY
from fedlocal.utils.machine.device import (
    describe_device,
    get_gpu_memory_budget,
    has_float64,
    use_cudnn_determinism,
)
from fedlocal.utils.run_warnings import collect_warnings, suppress_warnings
from fedlocal.utils.source_code import __version__
from fedlocal.utils.text import escape_control_characters, escape_markdown, format_count
from fedlocal.vectors.transfers import has_streams

# The cases that are run twice: a perceptron, convolutions and attention.
REPRODUCIBILITY_CASES = ("strategy=scaffold", "model=lenet5", "model=resnet18_gn", "model=gpt")
ON_GPU = BenchmarkSize(clients=10, steps=10, rounds=7)
ON_CPU = BenchmarkSize(clients=2, steps=3, rounds=3)
_LANES = 8
# Cap on the memory of a run on many lanes, as a multiple of the peak on one lane.
_CAP_FACTOR = 3
# Cases between two lines of progress.
_PROGRESS_INTERVAL = 20

# Mixed precision may differ from float32 by its machine epsilon; TF32 has the digits of float16.
_MIXED_TOLERANCES = {
    **dict.fromkeys(("precision=bf16", AUTOCAST), torch.finfo(torch.bfloat16).eps),
    "precision=tf32": torch.finfo(torch.float16).eps,
}


class RunOutcome(NamedTuple):
    """The result of comparing a case on the device with its reference run on the CPU.

    Attributes:
        case: The compared case.
        status: Whether the case passed, failed or was skipped.
        detail: The reason for a failure or a skip; otherwise how the steps were executed.
        difference: Largest difference from the reference, as a fraction of the case's tolerance.
    """

    case: DeviceTestCase
    status: Literal["passed", "failed", "skipped"]
    detail: str
    difference: float = 0.0


class _FinalResults(NamedTuple):
    """The results of a run that are compared between devices.

    Attributes:
        models: The global parameters, followed by the clients' parameters if they are available.
        row: The metrics of the last round.
        executor: Description of how the local steps were executed.
    """

    models: list[Tensor]
    row: Row
    executor: str


def run_checks_and_print_report(device: torch.device, quick: bool) -> bool:
    """Run all checks and print their results; return whether none failed."""
    cases = list_quick_cases() if quick else list_all_cases()
    print(f"## fedlocal-check{' --quick' * quick}\n\n{_describe_environment(device)}", flush=True)
    # Windows cannot delete a file that a library still maps.
    temporary = TemporaryDirectory(prefix="fedlocal-check-", ignore_cleanup_errors=True)
    with temporary as folder, chdir(folder):
        with _suppress_output():
            write_synthetic_data_files(Path())
            if not quick:
                write_language_model(Path())
        count = _run_and_print_cpu_comparisons(cases, device)
        passed = [
            not count["failed"],
            _check_and_print_reproducibility(
                [case for case in cases if case.name in REPRODUCIBILITY_CASES], device
            ),
            quick or not has_streams(device) or _check_and_print_lanes(device),
            _run_and_print_benchmarks(device, quick),
        ]
    has_skips = all(passed) and count["skipped"] > 0
    print(f"\n**{'Passed' if all(passed) else 'Failed'}{', with skipped cases' * has_skips}.**")
    return all(passed)


def _describe_environment(device: torch.device) -> str:
    """Return a line of Markdown with the device, library versions and operating system."""
    libraries = [f"fedlocal {__version__}", f"torch {torch.__version__}"]
    system = f"Python {platform.python_version()}, {platform.system()} {platform.machine()}"
    if device.type == "cuda":
        libraries += [f"CUDA {torch.version.cuda}", f"cuDNN {torch.backends.cudnn.version()}"]
    if device.type == "cpu":
        size = format_count(torch.get_num_threads(), "thread")
    else:
        size = f"{get_gpu_memory_budget(device) / 1e9:.0f} GB"
    return (
        f"Device: {escape_markdown(describe_device(device))}, {size}."
        f" {', '.join(libraries)}, {system}."
    )


def _run_and_print_cpu_comparisons(
    cases: Sequence[DeviceTestCase], device: torch.device
) -> Counter[str]:
    """Print how well each case agrees with the CPU; return the number of cases by status."""
    outcomes = list[RunOutcome]()
    for done, case in enumerate(cases):
        if done % _PROGRESS_INTERVAL == 0:
            _print_progress(f"case {done + 1} of {len(cases)}")
        with _suppress_output():
            outcomes.append(compare_with_cpu(case, device))
    dtype = _choose_comparison_dtype(device)
    count = Counter[str](outcome.status for outcome in outcomes)
    passed = [outcome for outcome in outcomes if outcome.status == "passed"]
    largest = max((outcome.difference for outcome in passed), default=0.0)
    print(
        f"\n### Results\n\n`runtime=vmapped` on {device} against `runtime=loop` on the CPU, in"
        f" {dtype} without TF32: {count['passed']} passed, {count['failed']} failed,"
        f" {count['skipped']} skipped. A case passes if the relative difference between its two"
        f" results is at most {_compute_tolerance(dtype):.1e}, or the machine epsilon of its mixed"
        " precision. Among the passed cases, the largest ratio of the difference to the allowed"
        f" difference is {largest:.1e} (a ratio above 1 fails)."
    )
    notes = [(o.case.name, o.status, o.detail) for o in outcomes if o.status != "passed"]
    if has_streams(device):
        captured = sum("captured as" in outcome.detail for outcome in passed)
        print(f"CUDA graphs were used in {format_count(captured, 'case')}.")
        notes += [(o.case.name, o.status, o.detail) for o in passed if "without a CUDA" in o.detail]
    _print_table(("case", "result", "detail"), notes)
    return count


def _check_and_print_reproducibility(cases: Sequence[DeviceTestCase], device: torch.device) -> bool:
    """Print whether two runs of each case are bit-identical; return whether no run raised.

    A difference is not a failure, because torch does not promise identical results.
    """
    rows = []
    passed = True
    for case in cases:
        line = f"{case.overrides} device={device}"
        try:
            with _suppress_output():
                first, second = (_run_in_process(line).models[0] for _ in range(2))
                rows.append((case.name, "yes" if torch.equal(first, second) else "no"))
        except Exception as error:
            rows.append((case.name, f"failed: {describe_error(error)}"))
            passed = False
    print("\n### Reproducibility\n\nTwo runs in float32 with `deterministic=true`.")
    _print_table(("case", "equal bits"), rows)
    return passed


def _check_and_print_lanes(device: torch.device) -> bool:
    """Print whether many lanes give the results of one; return whether all cases do."""
    outcomes = list[RunOutcome]()
    for case in list_lane_cases():
        _print_progress(f"lanes with {case.name}")
        with _suppress_output():
            outcomes.append(compare_lanes(case, device))
    print(
        f"\n### Lanes\n\n50 rounds in float32 on one lane and on up to {_LANES}. The bits must be"
        " equal, unless two runs on one lane differ too."
    )
    _print_table(
        ("case", "result", "detail"), [(o.case.name, o.status, o.detail) for o in outcomes]
    )
    return all(outcome.status == "passed" for outcome in outcomes)


def compare_lanes(case: DeviceTestCase, device: torch.device) -> RunOutcome:
    """Compare a case on many lanes with the same run on one lane."""
    line = f"{case.overrides} device={device} runtime.lanes="
    try:
        with track_peak_memory(device) as measure_peak:
            one = _run_in_process(f"{line}1")
            room = _CAP_FACTOR * measure_peak()
        with _cap_gpu_memory(device, room) if case.name == MEMORY_CAP else nullcontext():
            many = _run_in_process(f"{line}{_LANES}")
        difference = _compute_relative_error(many.models[0], one.models[0])
        again = _run_in_process(f"{line}1") if difference else one
        # A failed capture can leave the generator unusable.
        torch.rand(1, device=device)
    except Exception as error:
        return RunOutcome(case, "failed", describe_error(error))
    varies = not again.models[0].equal(one.models[0])
    if difference > (_compute_tolerance("float32") if varies else 0):
        return RunOutcome(case, "failed", f"differs by {difference:.1e}")
    # A run that has fallen back to one lane or to eager steps has not tested anything.
    expected = {UNCAPTURABLE: "without a CUDA graph", MEMORY_CAP: "captured"}.get(
        case.name, "lanes"
    )
    bits = f"differs by {difference:.1e}, and one lane varies too" if varies else "equal bits"
    capped = f" within {room / 1e6:,.0f} MB" * (case.name == MEMORY_CAP)
    status = "passed" if expected in many.executor else "failed"
    return RunOutcome(case, status, f"{bits}{capped}; {many.executor}")


@contextmanager
def _cap_gpu_memory(device: torch.device, nbytes: int) -> Iterator[None]:
    """Let the process allocate only this many more bytes on a GPU."""
    cuda = torch.get_device_module(device)
    gc.collect()
    cuda.empty_cache()
    before = cuda.get_per_process_memory_fraction(device.index)
    fraction = (cuda.memory_reserved(device) + nbytes) / cuda.mem_get_info(device)[1]
    cuda.set_per_process_memory_fraction(min(before, fraction), device.index)
    try:
        yield
    finally:
        cuda.set_per_process_memory_fraction(before, device.index)


def _run_and_print_benchmarks(device: torch.device, quick: bool) -> bool:
    """Print time and peak memory against a plain PyTorch loop; return whether no run raised."""
    size = ON_CPU if device.type == "cpu" else ON_GPU
    rows = []
    passed = True
    for workload in WORKLOADS[: 1 if quick else None]:
        name = f"{workload.name}, batch {workload.batch}"
        _print_progress(f"timing {workload.name}")
        try:
            with _suppress_output():
                cost, pytorch_cost = benchmark_workload(workload, size, device)
        except Exception as error:
            rows.append((name, "", "", "", f"failed: {describe_error(error)}"))
            passed = False
            continue
        times = f"{1000 * cost.seconds:.2f} ({1000 * pytorch_cost.seconds:.2f})"
        memory = f"{cost.peak_bytes / 1e6:,.0f} ({pytorch_cost.peak_bytes / 1e6:,.0f})"
        rows.append(
            (name, times, f"{cost.seconds / pytorch_cost.seconds:.2f}", memory, cost.execution)
        )
    print(
        f"\n### Speed\n\nFedAvg with {size.clients} clients and {size.steps} local steps in"
        " float32, on random examples. A plain PyTorch loop is in parentheses; a ratio below 1 is"
        " faster."
    )
    if device.type == "cpu":
        print(
            "Peak memory is measured as the growth of the process's memory, so it does not count"
            " memory that the process reuses."
        )
    _print_table(("model", "ms per client and step", "ratio", "peak MB", "execution"), rows)
    return passed


def _choose_comparison_dtype(device: torch.device) -> str:
    """Return the dtype for comparing a device with the CPU: the most precise one that it has."""
    return "float64" if has_float64(device) else "float32"


def _compute_tolerance(dtype: str) -> float:
    """Return the largest relative difference allowed between results on a device and the CPU.

    It is the square root of the machine epsilon of `dtype`, so half of the digits must agree.
    """
    return torch.finfo(getattr(torch, dtype)).eps ** 0.5


def compare_with_cpu(case: DeviceTestCase, device: torch.device) -> RunOutcome:
    """Compare a case on the device with a full-precision `runtime=loop` run on the CPU."""
    if case.skip_reason:
        return RunOutcome(case, "skipped", case.skip_reason)
    dtype = "float32" if "dtype=float32" in case.needs else _choose_comparison_dtype(device)
    line = f"{case.overrides} dtype={dtype}"
    reference_line = " ".join(
        one for one in line.split() if not one.startswith(("runtime", "precision="))
    )
    reference_line = reference_line.replace(AUTOCAST, "strategy=fedavg")
    try:
        with use_full_precision(), _collect_compiler_warnings() as compiler_warnings:
            expected = _run_in_process(f"{reference_line} runtime=loop device=cpu")
            run_case = _run_on_flower if case.name == "runtime=flower" else _run_in_process
            actual = run_case(f"{line} device={device}")
        difference = max(starmap(_compute_relative_error, _pair_results(actual, expected, dtype)))
    except Exception as error:
        return RunOutcome(case, "failed", describe_error(error))
    tolerance = _MIXED_TOLERANCES.get(case.name, _compute_tolerance(dtype))
    if difference > tolerance:
        return RunOutcome(case, "failed", f"differs by {difference:.1e} in {dtype}")
    reason = actual.executor.partition("run eagerly, as ")[2]
    if reason and not reason.startswith("they cannot be recorded"):
        # Eager steps have replaced a trace that is wrong on this device.
        return RunOutcome(case, "failed", reason)
    if case.name == "runtime.program=compiled" and "steps compiled" not in actual.executor:
        # The run has continued without the compiler, and so has not tested it.
        reason = compiler_warnings[0].getMessage() if compiler_warnings else actual.executor
        return RunOutcome(
            case, "skipped" if "could not be compiled" in reason else "failed", reason
        )
    return RunOutcome(case, "passed", actual.executor, difference / tolerance)


def describe_error(error: Exception) -> str:
    """Return an error in one line, with the last fedlocal frame of its traceback."""
    files = ((Path(one.filename), one.lineno) for one in traceback.extract_tb(error.__traceback__))
    package_folder = Path(__file__).parents[2]
    places = [
        f"{f.relative_to(package_folder).as_posix()}:{n}"
        for f, n in files
        if f.is_relative_to(package_folder)
    ]
    return f"{type(error).__name__} at {places[-1]}: {shorten_error(error)}"


def fix_privacy_noise(overrides: str) -> str:
    """Return overrides with which two private runs have the same noise, and so can be compared."""
    is_private = re.search(r"\bprivacy=(?!none\b)", overrides)
    return f"{overrides} ++privacy.seed=0" if is_private else overrides


def _run_in_process(overrides: str) -> _FinalResults:
    """Run a job in this process, and return its final models and metrics."""
    # Steps are recorded, and captured where the device can, as in every long run.
    recorded = "" if "runtime=loop" in overrides else "runtime.program=recorded"
    job = build(compose(f"{recorded} {fix_privacy_noise(overrides)}").cfg)
    with use_cudnn_determinism(job.deterministic):
        if isinstance(sim := job.simulation, Simulation):
            result = build_run_result(sim, run_to_completion(sim, initial_progress(sim)))
        else:
            result = run_to_result(sim, [], None, None, False)
    return _FinalResults([result.params, result.client_params], result.history[-1], result.executor)


def _run_on_flower(overrides: str) -> _FinalResults:
    """Run a job on Flower's engine; raise RuntimeError if a node trains on another device."""
    composed = compose(f"{fix_privacy_noise(overrides)} runtime.inner.program=recorded")
    job = build(composed.cfg)
    folder = Path(mkdtemp(dir="."))
    assert job.engine is not None
    history = job.engine.run_job(job, folder, build_run_metadata(composed), None)
    start = job.strategy_simulation.start.cpu()
    nodes = read_json(folder / SUMMARY)["node_devices"]
    if not all(name.startswith(job.strategy_simulation.start.device.type) for name in nodes):
        raise RuntimeError(f"the nodes trained on {', '.join(nodes)}")
    params = job.strategy_simulation.objective.spec.flat(load_file(folder / MODEL), start)
    return _FinalResults([params], history[-1], "on Flower's engine")


@contextmanager
def _collect_compiler_warnings() -> Iterator[list[logging.LogRecord]]:
    """Yield a list that collects the logged warnings about failures to compile local steps.

    Warnings are enabled inside the context, even if the caller has disabled logging.
    """
    handler = BufferingHandler(capacity=100)
    previous_level = logging.root.manager.disable
    handler.setLevel(logging.WARNING)
    backends.log.logger.addHandler(handler)
    logging.disable(min(previous_level, logging.INFO))
    try:
        yield handler.buffer
    finally:
        logging.disable(previous_level)
        backends.log.logger.removeHandler(handler)


def _pair_results(
    actual: _FinalResults, expected: _FinalResults, dtype: str
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield (actual, expected) pairs of the models and the metrics of two runs.

    In float32, losses are the only metrics compared, since rounding may flip a predicted class.
    """
    # Flower's nodes keep the clients' models.
    yield from ((a.cpu(), b) for a, b in zip(actual.models, expected.models, strict=False))
    for name, value in expected.row.items():
        if name != "wall_seconds" and value is not None and (dtype == "float64" or "loss" in name):
            both = torch.tensor([actual.row[name], value], dtype=torch.float64)
            yield both[0], both[1]


def _compute_relative_error(actual: Tensor, expected: Tensor) -> float:
    """Return max |actual - expected| / max(1, max |expected|); infinity if there is a NaN."""
    errors = torch.where(actual == expected, 0, actual - expected).abs().nan_to_num(inf, inf)
    return float(errors.max()) / max(1.0, float(expected.nan_to_num(0, 0, 0).abs().max()))


def _print_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a Markdown table, unless it has no rows."""
    lines = [
        f"| {' | '.join(escape_markdown(escape_control_characters(cell)) for cell in row)} |"
        for row in rows
    ]
    if lines:
        print("", f"| {' | '.join(header)} |", "|---" * len(header) + "|", *lines, sep="\n")
    sys.stdout.flush()


def _print_progress(text: str) -> None:
    """Print a progress message on standard error, apart from the report."""
    print(f"fedlocal-check: {text}", file=sys.stderr, flush=True)


@contextmanager
def _suppress_output() -> Iterator[None]:
    """Suppress logging, warnings and output, such as advice on tiny runs and progress bars."""
    previous_level = logging.root.manager.disable
    logging.disable()
    try:
        with (
            collect_warnings(),
            suppress_warnings(),
            redirect_stdout(StringIO()),
            redirect_stderr(StringIO()),
        ):
            yield
    finally:
        logging.disable(previous_level)
