"""The command `fedlocal-clock DIR...`, which fits a clock to real runs, or checks one on them."""

import argparse
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import cast

from fedlocal.report.runs import note_unfinished_runs, read_runs
from fedlocal.utils.checks import parse_bandwidth
from fedlocal.utils.outputs import escape_unencodable_output
from fedlocal.utils.text import escape_control_characters

# Relative error of a fitted run above which the command warns.
TOLERANCE = 0.15


def main(arguments: list[str] | None = None) -> None:
    """Run `fedlocal-clock`, which fits a model of round times to measured runs, or checks one.

    The exit code is 2 if the runs or the model's file cannot be used.
    """
    escape_unencodable_output()
    parser = argparse.ArgumentParser(
        prog="fedlocal-clock",
        description="Fit a clock to a few short distributed or deployed runs. With clock=fitted or"
        " fedlocal-report --clock, it predicts the real time of other runs; see"
        " docs/run/real-time.md.",
    )
    parser.add_argument("folders", type=Path, nargs="+", metavar="DIR", help="folders with runs")
    action = parser.add_mutually_exclusive_group()
    action.add_argument(
        "--out", type=Path, default="clock.json", metavar="FILE", help="default: clock.json"
    )
    action.add_argument(
        "--check", type=Path, metavar="FILE", help="compare the runs with this clock; fit nothing"
    )
    parser.add_argument(
        "--bandwidth", metavar="VALUE", help="with --check: another bandwidth, such as 100Mbit"
    )
    options = parser.parse_args(arguments)
    if options.bandwidth is not None and not options.check:
        parser.error("--bandwidth needs --check; a fit measures the bandwidth")
    try:
        _fit_or_check_clock(options)
    except (ValueError, OSError) as error:
        _print_warning(str(error))
        sys.exit(2)


def _fit_or_check_clock(options: argparse.Namespace) -> None:
    """Fit a clock and write it to `--out`, or load that of `--check`; print each run's error."""
    # These import torch, which --help need not wait for.
    from fedlocal.report.analysis.clock_fit import fit_clock, predict_round_seconds, read_run_timing
    from fedlocal.rounds.clock.fitted import read_clock, write_clock

    for folder in options.folders:
        if not folder.is_dir():
            raise ValueError(f"there is no folder {folder}")
    for note in note_unfinished_runs(options.folders):
        _print_warning(note)
    runs = []
    for finished in read_runs(options.folders):
        with _prefix_errors_with_run(finished.label):
            runs.append(read_run_timing(finished))
    if options.check:
        bandwidth = options.bandwidth and parse_bandwidth(options.bandwidth)
        clock = read_clock(options.check, cast(float | None, bandwidth))
    else:
        clock = fit_clock(runs)

    lines = [
        f"{clock.runtime}, {clock.processes} processes, batch_size={clock.batch_size}",
        f"model: {clock.model}",
        f"fixed cost of a round: {1e3 * clock.seconds_per_round:.1f} ms",
        f"local step: {1e3 * clock.seconds_per_step:.2f} ms",
        f"shared link: {8e-6 * clock.bandwidth_bytes:,.1f} Mbit/s",
    ]
    for kind, seconds in clock.seconds_per_encoding.items():
        lines.append(f"compression with {kind}: {1e3 * seconds:.1f} ms")
    lines += ["", "rounds  measured s  predicted s  error  run"]
    for run in runs:
        with _prefix_errors_with_run(run.label):
            predicted = predict_round_seconds(clock, run)
        error = predicted / run.seconds - 1
        times = f"{run.seconds:10.4f}  {predicted:11.4f}"
        lines.append(f"{len(run.loads):6}  {times}  {error:+z5.0%}  {run.label}")
        if abs(error) > TOLERANCE and not options.check:
            _print_warning(
                f"the fit misses {run.label} by {abs(error):.0%}; check that all runs had the same"
                " link, devices and optimizer, and idle machines"
            )
    if not options.check:
        options.out.parent.mkdir(parents=True, exist_ok=True)
        write_clock(clock, options.out)
        lines += ["", f"wrote {options.out}; use it with clock=fitted clock.path={options.out}"]
    print("\n".join(map(escape_control_characters, lines)))


@contextmanager
def _prefix_errors_with_run(label: str) -> Iterator[None]:
    """Re-raise a ValueError from the context with "run <label>: " before its message."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"run {label}: {error}") from error


def _print_warning(text: str) -> None:
    """Print a warning or an error on standard error, after the command's name."""
    print(f"fedlocal-clock: {escape_control_characters(text)}", file=sys.stderr)


if __name__ == "__main__":
    main()
