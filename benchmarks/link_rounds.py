"""Seconds and bytes of a round on two ranks, whose link is emulated on one machine.

    sudo uv run python benchmarks/link_rounds.py [METHOD ...] [--mbit 190] [--against CHECKOUT]

Needs Linux, root, `ip` and `tc`. Both directions share the loopback of a new network namespace.
Clients train a perceptron with one hidden layer on random data, without evaluations. A cell is the
median over turns of the median round; with `--against`, the two checkouts take turns.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np

METHODS = ("local_sgd", "vrl_sgd", "double_compression", "cocod_sgd", "overlap_local_sgd")
ROOT = Path(__file__).resolve().parents[1]
# The variable that tells a process of this program its role: "namespace" or "rank".
ROLE = "LINK_ROUNDS_ROLE"


def read_time_and_bytes() -> tuple[float, int]:
    counters = Path("/proc/net/dev").read_text().partition("lo:")[2]
    return time.perf_counter(), int(counters.split()[0])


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
def start_ranks(checkout: Path, port: int) -> Iterator[Callable[[str, str], list[float]]]:
    """Start two ranks that stay between cases, and return their `measure_round`."""
    shared = os.environ | {ROLE: "rank", "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    shared |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "GLOO_SOCKET_IFNAME": "lo"}

    def start(rank: int) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, __file__],
            env=shared | {"RANK": str(rank), "WORLD_SIZE": "2"},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL if rank else subprocess.PIPE,
            text=True,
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
    with ExitStack() as stack:
        programs = [
            stack.enter_context(start_ranks(checkout, port))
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
    parser.add_argument("--against", type=Path, help="another checkout, which runs as well")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument(
        "--shapes",
        nargs="+",
        default=["1:1024:32:128:7"],
        metavar="CLIENTS_PER_RANK:WIDTH:H:BATCH_SIZE:ROUNDS",
    )
    options = parser.parse_args()
    role = os.environ.get(ROLE)
    if role == "rank":
        for case in sys.stdin:
            print(json.dumps(measure_round(*case.split())), flush=True)
    elif role == "namespace":
        print_table(options)
    else:
        setup = "ip link set lo up mtu 9000"
        if options.mbit:
            setup += (
                f" && tc qdisc add dev lo root tbf rate {options.mbit}mbit burst 64kb latency 2s"
            )
        command = ["unshare", "-n", "sh", "-c", f'{setup} && exec "$@"', "sh", sys.executable]
        sys.exit(subprocess.call([*command, *sys.argv], env=os.environ | {ROLE: "namespace"}))


if __name__ == "__main__":
    main()
