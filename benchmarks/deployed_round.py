"""Cost of a deployed round: a SuperLink and three SuperNodes on this machine's loopback.

    uv run python benchmarks/deployed_round.py [--against CHECKOUT] [--nodes any rules]
        [--parameters 25e6] [--sites 3] [--clients 3] [--rounds 5] [--repeats 2] [--without-worker]
        [--mbit 200]

Work: FedAvg on digits with TLS and authentication. The small model is an MLP 64-128-10 with H = 10,
so a round consists of Flower's programs and their messages. `--parameters` adds an MLP of that size
with two hidden layers and H = 2. Nodes of the kind `rules` have site rules. `--mbit` limits the
traffic between the sites and the coordinator, and no other; see `links.py` for its requirements.

The cases take turns, each in a new deployment. `--against` adds those of another checkout of
fedlocal, of version 0.5 or later. The ratio compares a total with the first row of its table.

The first round's time is not counted. CPU seconds are those of a round, of all processes of a kind:
the SuperLink with its SuperExec, its proxy, the ServerApp, the SuperNodes, the ClientApps (a
process for each message) with the executors that start them, the nodes' workers, and all others.
Memory is the peak of a kind's largest process during the whole run, less its peak with the small
model, in copies of the large model.
"""

import argparse
import json
import os
import platform
import re
import statistics
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from hashlib import sha256
from importlib.metadata import version
from itertools import pairwise, product
from math import sqrt
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Thread
from typing import NamedTuple

# The file beside this one; with `--against`, the package `benchmarks` is the other checkout's.
import links
import psutil
from flwr.cli.build import build_fab_from_disk

from fedlocal.flower.deploy.folders import create_deployment
from fedlocal.flower.deploy.processes import find_processes_by_env_tag
from fedlocal.flower.host.app_bundle import CLIENT_APP, SERVER_APP, write_app
from fedlocal.report.runs import read_rows
from fedlocal.tracking.tracker_group import ROUND
from tests.support.deploy.loopback import LocalDeployment
from tests.support.deploy.rules import ANY_APP, set_rules

# Words in the command lines of the processes.
PROGRAMS = {
    "flower-superlink": "SuperLink",
    "proxy_server.py": "proxy",
    "flwr-serverapp": "ServerApp",
    "flower-supernode": "SuperNodes",
    "flower-superexec": "ClientApps",
    "flwr-clientapp": "ClientApps",
    "allow.launcher": "ClientApps",
    "flower.node.worker": "workers",
}
KINDS = [*dict.fromkeys(PROGRAMS.values()), "others"]
NODES = ("any", "rules")


class Cost(NamedTuple):
    """Wall seconds of each round; CPU seconds of all rounds and peak bytes, by kind of process."""

    walls: list[float]
    cpu: Counter[str]
    peaks: Counter[str]


def classify_process(process: psutil.Process) -> str:
    """Return one of `KINDS`."""
    line = " ".join(process.cmdline())
    kind = next((kind for word, kind in PROGRAMS.items() if word in line), "others")
    is_at_server = "superlink" in process.environ().get("FLWR_HOME", "")
    return "SuperLink" if kind == "ClientApps" and is_at_server else kind


def count_cpu_seconds(mark: str) -> Counter[str]:
    """Return the CPU seconds so far by kind of process, ended children included."""
    seconds = Counter[str]()
    for process in find_processes_by_env_tag(mark):
        with suppress(psutil.NoSuchProcess):
            seconds[classify_process(process)] += sum(process.cpu_times()[:4])
    return seconds


@contextmanager
def watch_peaks(mark: str) -> Iterator[Counter[str]]:
    """Collect the largest high-water mark of resident bytes by kind of process."""
    peaks, done = Counter[str](), Event()

    def watch() -> None:
        while not done.wait(0.3):
            for process in find_processes_by_env_tag(mark):
                with suppress(psutil.NoSuchProcess, OSError):
                    kind, status = classify_process(process), Path(f"/proc/{process.pid}/status")
                    if found := re.search(rb"VmHWM:\s*(\d+)", status.read_bytes()):
                        peaks[kind] = max(peaks[kind], int(found[1]) << 10)

    Thread(target=watch, daemon=True).start()
    yield peaks
    done.set()


def allow_app(deployment: Path, app: Path | None) -> None:
    """Give every node rules that allow the app; None allows any app."""
    rules = ANY_APP if app is None else f"apps = ['{sha256(build_fab_from_disk(app)).hexdigest()}']"
    for node in deployment.glob("nodes/*"):
        set_rules(node, rules)


def limit_sites(deployment: LocalDeployment, mbit: int | None) -> AbstractContextManager[None]:
    """Limit the port that the sites share, which each byte crosses once; None is no limit."""
    if mbit is None:
        return nullcontext()
    return links.limit_port(mbit, int(deployment.address.rpartition(":")[2]))


def measure(
    nodes: str, sites: int, worker: bool, overrides: str, mbit: int | None, has_peaks: bool
) -> Cost:
    """Measure one run in a new deployment; watching its memory for `has_peaks` slows it."""
    # A worker's socket needs a short path.
    with TemporaryDirectory(prefix="dr") as place:
        folder = Path(place)
        workers = [{"worker": str(folder / f"w{node}") if worker else ""} for node in range(sites)]
        config = {"overrides": overrides, "folder": str(folder / "run"), "sweep": ""}
        app = write_app(folder / "app", "fedlocal", SERVER_APP, CLIENT_APP, config)
        create_deployment(folder / "d", ["127.0.0.1"], sites, port=8000, days=1)
        allow_app(folder / "d", app if nodes == "rules" else None)
        deployment = LocalDeployment(folder / "d", sites, workers)
        watcher = watch_peaks(deployment.mark) if has_peaks else nullcontext(Counter[str]())
        with deployment, limit_sites(deployment, mbit), watcher as peaks:
            lines = (line for line in deployment.run(app) if line.startswith(ROUND))
            counts = [count_cpu_seconds(deployment.mark) for _ in lines]
        ends = [row["wall_seconds"] for row in read_rows(folder / "run")]
    return Cost([end - before for before, end in pairwise(ends)], counts[-1] - counts[0], peaks)


def compare_cases(options: argparse.Namespace, overrides: str) -> dict[str, Cost]:
    """Measure the cases in turn, each in a process that imports the case's checkout."""
    checkouts = {"other": options.against} if options.against else {}
    checkouts["this"] = Path(__file__).parents[1]
    costs = dict[str, Cost]()
    settings = [options.sites, not options.without_worker, overrides]
    for _, name, nodes in product(range(options.repeats), checkouts, options.nodes):
        case = json.dumps([nodes, *settings, options.mbit, bool(options.parameters)])
        root, command = checkouts[name].absolute(), [sys.executable, __file__, "--case", case]
        env = os.environ | {"PYTHONPATH": str(root)}
        walls, cpu, peaks = json.loads(subprocess.check_output(command, env=env, cwd=root))
        before = costs.get(f"{name}, {nodes}", Cost([], Counter(), Counter()))
        costs[f"{name}, {nodes}"] = Cost(
            before.walls + walls, before.cpu + Counter(cpu), before.peaks | Counter(peaks)
        )
    return costs


def print_times(title: str, costs: dict[str, Cost]) -> None:
    """Print the seconds of a round."""
    print(f"\n{title}, load {os.getloadavg()[0]:.1f}\n")
    print(f"| CPU seconds | {' | '.join(KINDS)} | total | ratio | wall seconds (median) |")
    print("|---" * (len(KINDS) + 4) + "|")
    first = next(iter(costs.values())).cpu.total()
    for name, (walls, cpu, _) in costs.items():
        shares = " | ".join(f"{cpu[kind] / len(walls):.2f}" for kind in KINDS)
        total = f"{cpu.total() / len(walls):.2f} | {cpu.total() / first:.3f}"
        print(f"| {name} | {shares} | {total} | {statistics.median(walls):.2f} |", flush=True)


def print_copies(large: dict[str, Cost], small: dict[str, Cost], parameters: float) -> None:
    """Print the memory that the large model adds."""
    print(f"\n| copies of the model | {' | '.join(KINDS)} |\n{'|---' * (len(KINDS) + 1)}|")
    for name, cost in large.items():
        added = cost.peaks - small[name].peaks
        print(f"| {name} | {' | '.join(f'{added[kind] / 4 / parameters:.1f}' for kind in KINDS)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", type=Path)
    parser.add_argument("--clients", type=int, nargs="+", help="default: one for each site")
    parser.add_argument("--nodes", choices=NODES, nargs="+", default=NODES)
    parser.add_argument("--parameters", type=float)
    parser.add_argument("--sites", type=int, default=3)
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--without-worker", action="store_true")
    parser.add_argument("--case", type=json.loads, help=argparse.SUPPRESS)
    parser.add_argument("--mbit", type=int)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.mbit and not options.inside:
        return links.run_in_namespace(__file__, has_ranks=False)
    if options.case:
        return print(json.dumps(measure(*options.case)))
    print(f"flwr {version('flwr')}, Python {platform.python_version()}, {os.cpu_count()} cores")
    for clients in options.clients or [options.sites]:
        run = f"strategy=fedavg K={clients} rounds={options.rounds + 1} partition=iid"
        print_times(f"{clients} clients", small := compare_cases(options, f"{run} H=10"))
        if options.parameters:
            # Two hidden layers of width w have w² + 76 w + 10 parameters.
            width = round(sqrt(options.parameters + 38**2) - 38)
            large = compare_cases(options, f"{run} H=2 model.hidden=[{width},{width}]")
            print_times(f"{clients} clients, {options.parameters:,.0f} parameters", large)
            print_copies(large, small, options.parameters)


if __name__ == "__main__":
    main()
