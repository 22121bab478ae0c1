"""Milliseconds of a round on Flower's engine, against a plain Flower app and one process.

    uv run python -m benchmarks.gpu_box.rounds [PART ...] [--workers 2 5 10] [--budget SECONDS]
    uv run python -m benchmarks.gpu_box.rounds cnn --tiny --workers 1    # also on a CPU

The parts cnn and resnet18 compare FedAvg with the plain app. The part vrl_sgd compares VRL-SGD on
100 clients of ResNet-18 with one process. Each contender prints a line of JSON, and a table
follows. Needs Linux; benchmarks/README.md has the protocol.
"""

import argparse
import json
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import batched
from pathlib import Path
from statistics import median
from subprocess import Popen
from tempfile import TemporaryDirectory, mkdtemp
from time import monotonic, sleep
from typing import Any, NamedTuple

from benchmarks.gpu_box import jobs
from benchmarks.gpu_rounds.schedule import count_cores
from benchmarks.gpu_rounds.with_fedlocal import PLANNED_ROUNDS
from benchmarks.timing import about, heading, line
from fedlocal.rounds.client.monitors import find_last_trace_check_round

PARTS = (*jobs.MODELS, "vrl_sgd")
ENGINE, ONE_PROCESS, PLAIN = "engine", "one process", "plain Flower"
MANY_CLIENTS = 100
# A long run checks one round of this many.
CHECK_INTERVAL = 32

Figures = dict[str, Any]


class Cell(NamedTuple):
    """A contender on a part, with its command and the folder of its clock."""

    part: str
    contender: str
    command: list[str]
    folder: Path


def list_cells(part: str, args: argparse.Namespace, device: str, scratch: Path) -> Iterator[Cell]:
    """Yield the engine and its peers on a part."""
    is_stateful = part == "vrl_sgd"
    case, job = jobs.write_job("resnet18" if is_stateful else part, args.tiny, scratch)
    clients = MANY_CLIENTS if is_stateful and not args.tiny else case.clients
    job += f"""
        strategy={"vrl_sgd" if is_stateful else "fedavg"} partition=iid K={clients} H={case.steps}
        rounds={PLANNED_ROUNDS} evaluate.every={PLANNED_ROUNDS} checkpoint.every=0 device={device}
        tracking._target_={jobs.__name__}.RoundClock""".split()
    for contender in (ENGINE, ONE_PROCESS) if is_stateful else (ENGINE,):
        folder = Path(mkdtemp(dir=scratch))
        runtime = jobs.format_program(args.program, contender == ENGINE)
        runtime += ["runtime.supernodes=1"] * (contender == ENGINE)
        places = f"+tracking.folder={folder}", f"hydra.run.dir={folder / 'run'}"
        yield Cell(part, contender, [*jobs.FEDLOCAL, *job, *runtime, *places], folder)
    for workers in () if is_stateful else args.workers:
        folder = Path(mkdtemp(dir=scratch))
        options = part, "tiny" if args.tiny else "full", device, str(workers), str(folder)
        command = [sys.executable, "-m", "benchmarks.gpu_box.plain_app", *options]
        yield Cell(part, f"{PLAIN}, workers={workers}", command, folder)


def measure_cells(cells: Sequence[Cell], rounds: int, end: float) -> Iterator[tuple[Cell, Figures]]:
    """Start the cells side by side, and then time one at a time while the others wait."""
    # Rounds on a GPU need one thread, and further ones would slow the other starts down.
    environment = {"OMP_NUM_THREADS": "1"} | os.environ
    with ExitStack() as all_programs:
        started = []
        for cell in cells:
            own = all_programs.enter_context(ExitStack())
            program = own.enter_context(jobs.start_program(cell.command, cell.folder, environment))
            started.append((cell, program, own))
        for cell, program, _ in started:
            await_rounds(program, cell.folder, jobs.WARM_ROUNDS, end)
        for cell, program, own in started:
            (cell.folder / jobs.TURN).touch()
            seconds = await_rounds(program, cell.folder, jobs.WARM_ROUNDS + rounds, end)
            if len(seconds) < jobs.WARM_ROUNDS + rounds:
                figures = {"failed": jobs.describe_failure(program, cell.folder)}
            else:
                figures = summarize_rounds(seconds, is_checked=not cell.contender.startswith(PLAIN))
            own.close()
            yield cell, figures | {"rounds_ms": [round(1e3 * one) for one in seconds]}


def await_rounds(program: Popen[str], folder: Path, count: int, end: float) -> list[float]:
    """Return the seconds of a program's first rounds; fewer if it or the budget ends before."""
    while len(seconds := jobs.read_round_seconds(folder)) < count:
        if program.poll() is not None or monotonic() > end:
            break
        sleep(jobs.POLL_SECONDS)
    return seconds[:count]


def summarize_rounds(seconds: Sequence[float], is_checked: bool) -> Figures:
    """Return a usual round, a checked one, and their mean in a long run, in milliseconds.

    >>> summarize_rounds([9, 9, 0.1, 0.42, 0.1], is_checked=True)
    {'ms': 110.0, 'usual_ms': 100.0, 'checked_ms': 420.0}
    """
    timed = {
        number: 1e3 * one for number, one in enumerate(seconds, 1) if number > jobs.WARM_ROUNDS
    }
    checked = [n for n in timed if is_checked and n == find_last_trace_check_round(n)]
    usual = median(ms for number, ms in timed.items() if number not in checked)
    slow = median(timed[number] for number in checked) if checked else usual
    figures = {"ms": usual + (slow - usual) / CHECK_INTERVAL, "usual_ms": usual}
    figures |= {"checked_ms": slow} if checked else {}
    return {name: round(value, 1) for name, value in figures.items()}


def format_table(results: dict[tuple[str, str], Figures]) -> str:
    """Return each part's round on the engine, and its ratio to that of the fastest peer."""
    lines = [heading(["part", "engine, ms", "fastest peer", "its ms", "engine / peer"])]
    for part in dict.fromkeys(part for part, _ in results):
        times = {name: one["ms"] for (p, name), one in results.items() if p == part and "ms" in one}
        ours = times.pop(ENGINE, None)
        peer = min(times, key=times.__getitem__, default="")
        ratio = f"{ours / times[peer]:.2f}" if ours and peer else ""
        lines.append(line([part, ours or "failed", peer, times.get(peer, ""), ratio]))
    return "\n".join(lines)


def main() -> None:
    parser = jobs.create_parser(__doc__)
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; all by default")
    add("--workers", type=int, nargs="*", default=[2, 5, 10], help="those of the plain app")
    add("--rounds", type=int, default=5, help="timed rounds, at least 3")
    add("--together", type=int, default=max(1, count_cores() // 4), help="cells that start at once")
    args = parser.parse_args()
    if {*args.parts} - {*PARTS} or args.rounds < 3 or min([args.together, *args.workers]) < 1:
        parser.error(f"give parts of {', '.join(PARTS)}, at least 3 rounds, and positive counts")
    device = jobs.choose_device(parser, args.tiny)
    end = monotonic() + args.budget
    description = about(device)
    results = {}
    # The engine of a killed command may still write for a moment.
    with TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        parts = dict.fromkeys(args.parts or PARTS)
        cells = [cell for part in parts for cell in list_cells(part, args, device, Path(scratch))]
        for wave in batched(cells, args.together, strict=False):
            late = ((cell, {"failed": "out of time"}) for cell in wave)
            for cell, figures in (
                late if monotonic() > end else measure_cells(wave, args.rounds, end)
            ):
                names = {"part": cell.part, "contender": cell.contender}
                print(json.dumps(names | figures), flush=True)
                results[cell.part, cell.contender] = figures
    print(f"\n{format_table(results)}\n\n{description}")
    raise SystemExit(any("failed" in figures for figures in results.values()))


if __name__ == "__main__":
    main()
