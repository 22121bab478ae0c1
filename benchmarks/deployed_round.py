"""Cost of a deployed round: a SuperLink and three SuperNodes on this machine's loopback.

    uv run python benchmarks/deployed_round.py [--nodes flower default rules] [--repeats 2]
        [--sites 3] [--clients 3] [--rounds 5] [--without-worker]

Work: K clients of digits, H = 10, MLP 64-128-10, with TLS and authentication. At this size a round
consists of Flower's programs and their messages. The kinds of nodes take turns, each in a new
deployment: `flower` has Flower's executor and a server that polls as often as in a simulation (the
former default), `default` has fedlocal's launcher, and `rules` has the launcher and site rules. The
ratio compares the total with that of the first kind.

The first round is not counted. CPU seconds are those of a round, of all processes of a kind: the
SuperLink with its proxy and its SuperExec, the ServerApp, the SuperNodes, the ClientApps (a process
for each message) with the executors that start them, the nodes' workers, and all others.
"""

import argparse
import os
import platform
import statistics
from collections import Counter
from contextlib import suppress
from hashlib import sha256
from importlib.metadata import version
from itertools import pairwise, product
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import psutil
from flwr.cli.build import build_fab_from_disk

from fedlocal.flower.app_bundle import CLIENT_APP, SERVER_APP, write_app
from fedlocal.flower.deploy.folders import create_deployment
from fedlocal.flower.deploy.processes import find_marked
from fedlocal.flower.deploy.superlink_and_supernode import POLL_SECONDS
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
    "allow.launcher": "ClientApps",
    "worker_process": "workers",
}
KINDS = [*dict.fromkeys(PROGRAMS.values()), "others"]
NODES = ("flower", "default", "rules")


def cpu_seconds(mark: str) -> Counter[str]:
    """Return the CPU seconds so far by kind of process, ended children included."""
    seconds = Counter[str]()
    for process in find_marked(mark):
        with suppress(psutil.NoSuchProcess):
            line = " ".join(process.cmdline())
            kind = next((kind for word, kind in PROGRAMS.items() if word in line), "others")
            if kind == "ClientApps" and "superlink" in process.environ().get("FLWR_HOME", ""):
                kind = "SuperLink"
            seconds[kind] += sum(process.cpu_times()[:4])
    return seconds


def allow_app(deployment: Path, app: Path) -> None:
    """Give every node rules that allow the app."""
    rules = f"[allow]\napps = ['{sha256(build_fab_from_disk(app)).hexdigest()}']\n"
    for file in deployment.glob("nodes/*/node.toml"):
        file.write_text(file.read_text() + rules)


def measure(
    nodes: str, sites: int, clients: int, worker: bool, rounds: int
) -> tuple[list[float], Counter[str]]:
    """Measure the seconds of each round after the first, and the CPU seconds of all of them."""
    # A worker's socket needs a short path.
    with TemporaryDirectory(prefix="dr") as place:
        folder = Path(place)
        workers = [{"worker": str(folder / f"w{node}") if worker else ""} for node in range(sites)]
        config = {
            "overrides": f"K={clients} H=10 rounds={rounds + 1} partition=iid",
            "folder": str(folder / "run"),
            "sweep": "",
        }
        app = write_app(folder / "app", "fedlocal", SERVER_APP, CLIENT_APP, config)
        create_deployment(folder / "d", ["127.0.0.1"], sites, port=8000, days=1)
        if nodes == "rules":
            allow_app(folder / "d", app)
        deployment = LocalDeployment(folder / "d", sites, workers, has_launcher=nodes != "flower")
        with (
            patch.dict(os.environ, {POLL_SECONDS: "0.05"} if nodes == "flower" else {}),
            deployment,
        ):
            lines = (line for line in deployment.run(app) if line.startswith(ROUND))
            counts = [cpu_seconds(deployment.mark) for _ in lines]
        ends = [row["wall_seconds"] for row in read_rows(folder / "run")]
    return [end - before for before, end in pairwise(ends)], counts[-1] - counts[0]


def compare_nodes(options: argparse.Namespace, clients: int) -> None:
    """Measure the kinds of nodes in turn, and print a row for each kind."""
    walls = {nodes: list[float]() for nodes in options.nodes}
    cpus = {nodes: Counter[str]() for nodes in options.nodes}
    work = options.sites, clients, not options.without_worker, options.rounds
    for _, nodes in product(range(options.repeats), options.nodes):
        wall, cpu = measure(nodes, *work)
        walls[nodes] += wall
        cpus[nodes] += cpu
    for nodes, cpu in cpus.items():
        wall, ratio = walls[nodes], cpu.total() / cpus[options.nodes[0]].total()
        shares = " | ".join(f"{cpu[kind] / len(wall):.2f}" for kind in KINDS)
        print(
            f"| {clients} | {nodes} | {statistics.median(wall):.1f} | {shares}"
            f" | {cpu.total() / len(wall):.2f} | {ratio:.3f} | {os.getloadavg()[0]:.1f} |",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, nargs="+", default=[3])
    parser.add_argument("--nodes", choices=NODES, nargs="+", default=NODES)
    parser.add_argument("--sites", type=int, default=3)
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--without-worker", action="store_true")
    options = parser.parse_args()
    print(f"flwr {version('flwr')}, Python {platform.python_version()}, {os.cpu_count()} cores")
    print(f"| clients | nodes | s a round (median) | {' | '.join(KINDS)} | total | ratio | load |")
    print("|---" * (len(KINDS) + 6) + "|")
    for clients in options.clients:
        compare_nodes(options, clients)


if __name__ == "__main__":
    main()
