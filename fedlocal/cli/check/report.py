"""Print the report of `fedlocal-check`, each section as soon as its results are known."""

import logging
import platform
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from fedlocal.cli.check.cases import (
    DeviceTestCase,
    list_all_cases,
    list_quick_cases,
    write_language_model,
    write_synthetic_data_files,
)
from fedlocal.cli.check.comparison import (
    RunOutcome,
    choose_comparison_dtype,
    compare_with_cpu,
    compute_tolerance,
    describe_error,
    is_reproducible,
)
from fedlocal.cli.check.speed import WORKLOADS, BenchmarkSize, benchmark_workload
from fedlocal.runtime.tracing.cuda_graphs import supports_cuda_graphs
from fedlocal.utils.machine.device import describe_device, get_gpu_memory_budget
from fedlocal.utils.run_warnings import collect_warnings, suppress_warnings
from fedlocal.utils.source_code import __version__
from fedlocal.utils.text import escape_control_characters, escape_markdown, format_count

# The cases that are run twice: a perceptron, convolutions and attention.
REPRODUCIBILITY_CASES = ("strategy=scaffold", "model=lenet5", "model=resnet18_gn", "model=gpt")
ON_GPU = BenchmarkSize(clients=10, steps=10, rounds=7)
ON_CPU = BenchmarkSize(clients=2, steps=3, rounds=3)
# Cases between two lines of progress.
_PROGRESS_INTERVAL = 20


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
    """Run each case on the device and on the CPU, and print how well the results agree.

    Returns:
        The number of cases by status: "passed", "failed" or "skipped".
    """
    outcomes = [*_compare_cases(cases, device)]
    dtype = choose_comparison_dtype(device)
    count = Counter[str](outcome.status for outcome in outcomes)
    passed = [outcome for outcome in outcomes if outcome.status == "passed"]
    largest = max((outcome.difference for outcome in passed), default=0.0)
    print(
        f"\n### Results\n\n`runtime=vmapped` on {device} against `runtime=loop` on the CPU, in"
        f" {dtype} without TF32: {count['passed']} passed, {count['failed']} failed,"
        f" {count['skipped']} skipped. A case passes if the relative difference between its two"
        f" results is at most {compute_tolerance(dtype):.1e}, or the machine epsilon of its mixed"
        " precision. Among the passed cases, the largest ratio of the difference to the allowed"
        f" difference is {largest:.1e} (a ratio above 1 fails)."
    )
    notes = [(o.case.name, o.status, o.detail) for o in outcomes if o.status != "passed"]
    if supports_cuda_graphs(device):
        captured = sum("captured as" in outcome.detail for outcome in passed)
        print(f"CUDA graphs were used in {format_count(captured, 'case')}.")
        notes += [(o.case.name, o.status, o.detail) for o in passed if "without a CUDA" in o.detail]
    _print_table(("case", "result", "detail"), notes)
    return count


def _compare_cases(cases: Sequence[DeviceTestCase], device: torch.device) -> Iterator[RunOutcome]:
    """Yield the outcome of each case against its CPU reference, and print the progress."""
    for done, case in enumerate(cases):
        if done % _PROGRESS_INTERVAL == 0:
            _print_progress(f"case {done + 1} of {len(cases)}")
        with _suppress_output():
            outcome = compare_with_cpu(case, device)
        yield outcome


def _check_and_print_reproducibility(cases: Sequence[DeviceTestCase], device: torch.device) -> bool:
    """Print whether two runs of each case are bit-identical; return whether no run raised.

    A difference is not a failure, because torch does not promise identical results.
    """
    rows = []
    passed = True
    for case in cases:
        try:
            with _suppress_output():
                rows.append((case.name, "yes" if is_reproducible(case, device) else "no"))
        except Exception as error:
            rows.append((case.name, f"failed: {describe_error(error)}"))
            passed = False
    print("\n### Reproducibility\n\nTwo runs in float32 with `deterministic=true`.")
    _print_table(("case", "equal bits"), rows)
    return passed


def _run_and_print_benchmarks(device: torch.device, quick: bool) -> bool:
    """Benchmark fedlocal against a plain PyTorch loop, and print their time and peak memory.

    With `quick`, only the first model is measured.

    Returns:
        Whether all benchmarks ran without an exception.
    """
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
