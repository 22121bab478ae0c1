"""Milliseconds of a round on one GPU: fedlocal, a plain loop, tuned loops and pfl-research.

    uv run python benchmarks/gpu.py [CASE ...] [--contenders NAME ...] [--profile]
    uv run python benchmarks/gpu.py resnet18 --contenders fedlocal fedlocal:program=recorded plain
    uv run python benchmarks/gpu.py mlp --tiny    # also on a CPU

Each cell prints a line of JSON, and the tables follow. A ratio below 1 is faster than the peer.
Needs Linux; benchmarks/README.md has the contenders and the protocol.
"""

import argparse
import json
from collections.abc import Collection, Mapping
from importlib.util import find_spec
from math import inf

import torch

from benchmarks.gpu_rounds.cases import CASES
from benchmarks.gpu_rounds.cells import CONTENDERS, METHODS, PFL, TUNED, Cell, parse_settings
from benchmarks.gpu_rounds.schedule import count_cores, measure_cells
from benchmarks.gpu_rounds.with_fedlocal import PLANNED_ROUNDS
from benchmarks.gpu_rounds.worker import Figures, Options
from benchmarks.timing import about, heading, line

# The contenders of each column of ratios, of which the fastest counts.
RATIOS = {
    "/ plain loop": ["plain"],
    "/ best tuned loop": TUNED,
    "/ pfl-research": PFL,
    "/ fedlocal's FedAvg": ["fedlocal"],
}
DETAILS = {
    "median ms": "median_ms",
    "start s": "start_s",
    "peak GB": "peak_gb",
    "execution": "execution",
}


def format_tables(results: Mapping[Cell, Figures]) -> str:
    """Return a table of fedlocal's rounds with their ratios, and one of the peers' rounds."""
    cases = dict.fromkeys(cell.case for cell in results)
    peers = dict.fromkeys(cell.contender for cell in results if cell.kind not in METHODS)

    def format_time(cell: Cell) -> str:
        figures = results.get(cell)
        return "" if figures is None else f"{figures['ms']:.1f}" if "ms" in figures else "failed"

    def format_ratio(cell: Cell, contenders: Collection[str]) -> str:
        others = (Cell(cell.case, name) for name in contenders if name != cell.contender)
        times = [results[other]["ms"] for other in others if "ms" in results.get(other, {})]
        return f"{results[cell]['ms'] / min(times):.2f}" if times and "ms" in results[cell] else ""

    lines = [heading(["case", "contender", "mean ms", *RATIOS, *DETAILS])]
    for case in cases:
        for cell in (one for one in results if one.case == case and one.kind in METHODS):
            ratios = (format_ratio(cell, contenders) for contenders in RATIOS.values())
            details = (results[cell].get(key, "") for key in DETAILS.values())
            lines.append(line([*cell, format_time(cell), *ratios, *details]))
    if peers:
        lines += ["", heading(["median ms", *peers])]
        lines += [line([case, *(format_time(Cell(case, one)) for one in peers)]) for case in cases]
    return "\n".join(lines)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("cases", nargs="*", metavar="CASE", help=f"of {', '.join(CASES)}; all by default")
    add(
        "--contenders",
        nargs="+",
        default=CONTENDERS,
        metavar="NAME",
        help=f"of {', '.join(CONTENDERS)}; the first three take settings of Vmapped as :KEY=VALUE",
    )
    add("--rounds", type=int, default=64, help="timed rounds of fedlocal")
    add("--profile", action="store_true", help="print fedlocal's costliest kernels and functions")
    add("--processes", type=int, default=2 * count_cores(), help="how many start side by side")
    add("--timeout", type=float, default=240, help="seconds for a start, and for a cell's rounds")
    add("--budget", type=float, default=inf, help="seconds after which the tables are printed")
    add("--tiny", action="store_true", help="5 clients with 2 steps on 4 examples, for a trial")
    args = parser.parse_args()
    if unknown := [name for name in args.cases if name not in CASES]:
        parser.error(f"unknown case {unknown[0]}; choose from {', '.join(CASES)}")
    if not 0 < args.rounds < PLANNED_ROUNDS // 2:
        parser.error(f"--rounds must be from 1 to {PLANNED_ROUNDS // 2 - 1}, got {args.rounds}")
    try:
        for contender in args.contenders:
            parse_settings(contender)
    except ValueError as error:
        parser.error(str(error))
    if not (args.tiny or torch.cuda.is_available()):
        parser.error("there is no CUDA device; --tiny tries the benchmark on a CPU")
    return args


def main() -> None:
    args = parse_arguments()
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    pairs = (Cell(case, name) for name in args.contenders for case in args.cases or CASES)
    cells = [cell for cell in dict.fromkeys(pairs) if cell.applies()]
    if not cells:
        raise SystemExit("none of these contenders is measured on these cases, or pfl is missing")
    description = about(device.type)
    if PFL.keys() & args.contenders and find_spec("pfl") is None:
        description += " pfl-research is not installed."
    options = Options(device, args.rounds, args.tiny, args.profile)
    results = {}
    for cell, figures in measure_cells(cells, options, args.processes, args.timeout, args.budget):
        print(json.dumps(cell._asdict() | figures), flush=True)
        results[cell] = figures
    print(f"\n{format_tables(results)}\n\n{description}")
    raise SystemExit(any("failed" in figures for figures in results.values()))


if __name__ == "__main__":
    main()
