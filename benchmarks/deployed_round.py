"""Cost of a deployed round: a SuperLink and two SuperNodes on this machine's loopback.

    uv run python benchmarks/deployed_round.py [--clients 2 10 50] [--rounds 5] [--without-worker]

Work: K clients of digits, H = 10, MLP 64-128-10, with TLS and authentication. At this size a round
consists of Flower's programs and their messages. The first round is not counted. CPU seconds are
those of a round, of all processes of a kind: the SuperLink with its proxy, the ServerApp, both
SuperNodes, the ClientApps (a process for each message) with the SuperExecs that start them, and the
nodes' workers.
"""

import argparse
import os
import platform
import statistics
from collections import Counter
from contextlib import suppress
from importlib.metadata import version
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from fedlocal.flower.app_bundle import CLIENT_APP, SERVER_APP, write_app
from fedlocal.flower.deploy.processes import find_marked
from fedlocal.report.runs import read_rows
from fedlocal.tracking.stdout import ROUND
from tests.deploy.loopback import LocalDeployment

# Words in the command lines of the processes.
PROGRAMS = {
    "flower-superlink": "SuperLink",
    "proxy_server.py": "SuperLink",
    "flwr-serverapp": "ServerApp",
    "flower-supernode": "SuperNodes",
    "flower-superexec": "ClientApps",
    "flwr-clientapp": "ClientApps",
    "worker_process": "workers",
}
KINDS = list(dict.fromkeys(PROGRAMS.values()))


def cpu_seconds(mark: str) -> Counter[str]:
    """Return the CPU seconds so far by kind of process, ended children included."""
    seconds = Counter[str]()
    for process in find_marked(mark):
        with suppress(psutil.NoSuchProcess):
            line = " ".join(process.cmdline())
            kind = next((kind for word, kind in PROGRAMS.items() if word in line), "others")
            seconds[kind] += sum(process.cpu_times()[:4])
    return seconds


def measure(clients: int, worker: bool, rounds: int) -> tuple[list[float], Counter[str]]:
    """Measure the seconds of each round after the first, and the CPU seconds of all of them."""
    # A worker's socket needs a short path.
    with TemporaryDirectory(prefix="dr") as place:
        folder = Path(place)
        workers = [{"worker": str(folder / f"w{node}") if worker else ""} for node in range(2)]
        config = {
            "overrides": f"K={clients} H=10 rounds={rounds + 1} partition=iid",
            "folder": str(folder / "run"),
            "sweep": "",
        }
        app = write_app(folder / "app", "fedlocal", SERVER_APP, CLIENT_APP, config)
        with LocalDeployment(folder / "d", 2, workers) as deployment:
            lines = (line for line in deployment.run(app) if line.startswith(ROUND))
            counts = [cpu_seconds(deployment.mark) for _ in lines]
        ends = [row["wall_seconds"] for row in read_rows(folder / "run")]
    return [end - before for before, end in pairwise(ends)], counts[-1] - counts[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, nargs="+", default=[2, 10, 50])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--without-worker", action="store_true")
    options = parser.parse_args()
    print(f"flwr {version('flwr')}, Python {platform.python_version()}, {os.cpu_count()} cores")
    print(f"| clients | s a round (median) | least | most | {' | '.join(KINDS)} | load |")
    print("|---" * (len(KINDS) + 5) + "|")
    for clients in options.clients:
        each, cpu = measure(clients, not options.without_worker, options.rounds)
        shares = " | ".join(f"{cpu[kind] / len(each):.2f}" for kind in KINDS)
        print(
            f"| {clients} | {statistics.median(each):.1f} | {min(each):.1f} | {max(each):.1f}"
            f" | {shares} | {os.getloadavg()[0]:.1f} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
