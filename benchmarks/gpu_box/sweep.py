"""Seconds of a sweep of eight jobs on one GPU: in turn, in parallel, stacked, and on the engine.

    uv run python -m benchmarks.gpu_box.sweep [MODEL ...] [--ways NAME ...] [--budget SECONDS]
    uv run python -m benchmarks.gpu_box.sweep cnn --tiny    # also on a CPU

The jobs run FedAvg with two values each of K, H and the Dirichlet parameter. Each way prints a line
of JSON, and a table follows. Needs Linux; benchmarks/README.md has the protocol.
"""

import json
import os
from contextlib import suppress
from math import isfinite
from pathlib import Path
from subprocess import TimeoutExpired
from tempfile import TemporaryDirectory, mkdtemp
from time import monotonic
from typing import Any

from benchmarks.gpu_box import jobs
from benchmarks.timing import about, heading, line
from fedlocal.utils.files.reading import read_json
from fedlocal.utils.files.run_layout import SUMMARY

WAYS = {
    "in_turn": [],
    "parallel": ["hydra.launcher.n_jobs=4"],
    "stacked": ["hydra/launcher=stacked"],
    "engine": ["runtime.supernodes=1"],
}
NUM_JOBS = 8


def measure_sweep(overrides: list[str], folder: Path, seconds_left: float) -> dict[str, Any]:
    """Time the whole command, which begins with an empty cache of torch's compiler."""
    if seconds_left <= 0:
        return {"failed": "out of time"}
    cache = folder / "compiled"
    environment = os.environ | {"TORCHINDUCTOR_CACHE_DIR": str(cache)}
    command = [*jobs.FEDLOCAL, "-m", *overrides, f"hydra.sweep.dir={folder / 'sweep'}"]
    began = monotonic()
    with jobs.start_program(command, folder, environment) as program:
        with suppress(TimeoutExpired):
            program.wait(seconds_left if isfinite(seconds_left) else None)
        seconds = monotonic() - began
        summaries = [*map(read_json, sorted(folder.glob(f"sweep/*/{SUMMARY}")))]
        figures = {
            "jobs_s": [round(summary["wall_seconds"], 1) for summary in summaries],
            "compiled_graphs": len([*cache.glob("fxgraph/*/*")]),
        }
        if program.poll() != 0 or len(summaries) != NUM_JOBS:
            return {"failed": jobs.describe_failure(program, folder)} | figures
    return {"seconds": round(seconds, 1)} | figures


def main() -> None:
    parser = jobs.create_parser(__doc__)
    add = parser.add_argument
    add("models", nargs="*", metavar="MODEL", help=f"of {', '.join(jobs.MODELS)}; both by default")
    add("--ways", nargs="+", choices=WAYS, default=[*WAYS])
    add("--rounds", type=int, default=10, help="rounds of the jobs with the larger H")
    args = parser.parse_args()
    if {*args.models} - {*jobs.MODELS} or args.rounds < 1:
        parser.error(f"give models of {', '.join(jobs.MODELS)}, and at least one round")
    device = jobs.choose_device(parser, args.tiny)
    end = monotonic() + args.budget
    description = about(device)
    rows = [heading(["seconds", *args.ways])]
    has_failed = False
    with TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        for model in args.models or jobs.MODELS:
            case, job = jobs.write_job(model, args.tiny, Path(scratch))
            job += f"""
                K={case.clients // 2},{case.clients} H={case.steps // 2},{case.steps}
                partition.alpha=0.5,5 steps={case.steps * (1 if args.tiny else args.rounds)}
                strategy=fedavg evaluate.every=1000 checkpoint.every=0 device={device}""".split()
            cells = []
            for way in args.ways:
                overrides = [*job, *jobs.format_program(args.program, way == "engine"), *WAYS[way]]
                figures = measure_sweep(overrides, Path(mkdtemp(dir=scratch)), end - monotonic())
                print(json.dumps({"model": model, "way": way} | figures), flush=True)
                has_failed |= "failed" in figures
                cells.append(figures.get("seconds", "failed"))
            rows.append(line([model, *cells]))
    print("", *rows, "", description, sep="\n")
    raise SystemExit(has_failed)


if __name__ == "__main__":
    main()
