"""Seconds and bytes of a round on two ranks, whose link is emulated on one machine.

    sudo uv run python benchmarks/link_rounds.py [METHOD ...] [--mbit 190] [--against CHECKOUT]

`links.py` lists the requirements. Both directions share the rate; with `--round-trip`, each has it.
Clients train a perceptron with one hidden layer on random data, without evaluations. A cell is the
median over turns of the median round; with `--against`, the two checkouts take turns.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np

# Not `benchmarks.links`, which a rank would import from the other checkout.
from links import ROOT, DelayedLink, Host, Loopback, emulate_link, read_time_and_bytes

METHODS = ("local_sgd", "vrl_sgd", "double_compression", "cocod_sgd", "overlap_local_sgd")


def measure_round(method: str, shape: str) -> list[float]:
    """Return the median seconds and bytes of a round; both ranks call this."""
    import torch
    from torch import nn

    import fedlocal
    import strategies

    per_rank, width, steps, batch_size, rounds = map(int, shape.split(":"))
    torch.manual_seed(0)
    data = torch.randn(steps * batch_size, 784), torch.randint(10, (steps * batch_size,))
    marks = []
    fedlocal.simulate(
        nn.Sequential(nn.Linear(784, width), nn.ReLU(), nn.Linear(width, 10)),
        [data] * (2 * per_rank),
        getattr(strategies, method)(0.01, steps),
        rounds + 3,
        batch_size,
        runtime="distributed",
        device="cpu",
        evaluate=fedlocal.Evaluate(every=rounds + 3),
        on_round=lambda _: marks.append(read_time_and_bytes()),
        progress=False,
    )
    # Without the first two rounds, and without the last one, which is evaluated.
    return np.median(np.diff(marks[1:-1], axis=0), axis=0).tolist()


@contextmanager
def start_ranks(
    hosts: list[Host], checkout: Path, port: int
) -> Iterator[Callable[[str, str], list[float]]]:
    """Start two ranks that stay between cases, and return their `measure_round`."""

    def start(rank: int) -> subprocess.Popen[str]:
        output = subprocess.DEVNULL if rank else subprocess.PIPE
        arguments = [__file__, "--inside"]
        return hosts[rank].start_rank(
            arguments, checkout, port, stdin=subprocess.PIPE, stdout=output
        )

    def measure(method: str, shape: str) -> list[float]:
        for rank in (first, second):
            print(method, shape, file=rank.stdin, flush=True)
        assert first.stdout is not None
        return json.loads(first.stdout.readline())

    with start(0) as first, start(1) as second:
        yield measure


def print_table(options: argparse.Namespace) -> None:
    checkouts = [ROOT, options.against.resolve()] if options.against else [ROOT]
    columns = ["method", "shape", "ms", "MB"]
    columns += ["other ms", "other MB", "ratio"] if options.against else []
    print(f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    delay = options.round_trip
    link = DelayedLink(options.mbit, delay) if delay else Loopback(options.mbit)
    with emulate_link(link) as hosts, ExitStack() as stack:
        programs = [
            stack.enter_context(start_ranks(hosts, checkout, port))
            for port, checkout in enumerate(checkouts, 29500)
        ]
        for shape in options.shapes:
            for method in options.methods:
                turns = [[run(method, shape) for run in programs] for _ in range(options.turns)]
                cells = [method, shape]
                for seconds, nbytes in np.median(turns, axis=0):
                    cells += [f"{1e3 * seconds:.1f}", f"{nbytes / 1e6:.2f}"]
                if options.against:
                    cells.append(f"{np.median([ours[0] / other[0] for ours, other in turns]):.2f}")
                print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("methods", nargs="*", default=METHODS)
    parser.add_argument("--mbit", type=int, help="limit of the link; by default it has none")
    parser.add_argument("--round-trip", type=float, metavar="MS", help="latency of the link")
    parser.add_argument("--against", type=Path, help="another checkout, which runs as well")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument(
        "--shapes",
        nargs="+",
        default=["1:1024:32:128:7"],
        metavar="CLIENTS_PER_RANK:WIDTH:H:BATCH_SIZE:ROUNDS",
    )
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.inside:
        return print_table(options)
    for case in sys.stdin:
        print(json.dumps(measure_round(*case.split())), flush=True)


if __name__ == "__main__":
    main()
