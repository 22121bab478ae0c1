"""Bytes that each of two hosts sends, and the peak memory of its rank, with runtime=distributed.

    sudo uv run python benchmarks/ranks.py [METHOD:CLIENTS:WIDTH ...] [--against OTHER_CHECKOUT]

Needs Linux, root and `ip`. The hosts are two network namespaces that a veth pair joins, with no
route out and a working directory each. A case trains a perceptron with two hidden layers of WIDTH
units on the digits, and saves one checkpoint after its last round. Bytes are those of the hosts'
interfaces, in copies of the model. Memory is the largest resident size of a process from its start
to its end, with the libraries.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.timing import about, heading, line

CASES = ("scaffold:16:1024", "scaffold:100:320", "scaffold:100:1024")
ROUNDS = 5
RUN = (
    f"partition=iid H=2 batch_size=8 rounds={ROUNDS} checkpoint.every={ROUNDS} device=cpu"
    " hydra.run.dir=run"
)
HOSTS = [f"fedlocal-ranks-{os.getpid()}-{rank}" for rank in range(2)]
ROOT = Path(__file__).resolve().parents[1]


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


@contextmanager
def joined_hosts() -> Iterator[None]:
    try:
        for host in HOSTS:
            ip(f"netns add {host}")
        ip(f"-n {HOSTS[0]} link add eth0 type veth peer name eth0 netns {HOSTS[1]}")
        for number, host in enumerate(HOSTS, 1):
            ip(f"-n {host} addr add 10.79.0.{number}/24 dev eth0")
            ip(f"-n {host} link set eth0 up")
            ip(f"-n {host} link set lo up")
        yield
    finally:
        for host in HOSTS:
            subprocess.run(["ip", "netns", "delete", host], check=False)


def count_sent() -> list[int]:
    """Return the bytes that each host has sent."""
    command = ["ip", "-n", HOSTS[0], "-json", "-stats", "link", "show", "eth0"]
    counters = json.loads(subprocess.check_output(command))[0]["stats64"]
    return [counters["tx"]["bytes"], counters["rx"]["bytes"]]


def start_rank(rank: int, size: int, checkout: Path, home: Path, settings: list[str]) -> int:
    """Start a process with the variables that torchrun would give it; return its id."""
    (folder := home / str(rank)).mkdir()
    variables = {"PYTHONPATH": checkout, "OMP_NUM_THREADS": 1}
    if size > 1:
        variables |= {"RANK": rank, "WORLD_SIZE": size, "GLOO_SOCKET_IFNAME": "eth0"}
        variables |= {"MASTER_ADDR": "10.79.0.1", "MASTER_PORT": 29500}
        settings = [*settings, "runtime=distributed", "runtime.timeout_seconds=300"]
    command = ["ip", "netns", "exec", HOSTS[rank], sys.executable, "-m", "fedlocal", *settings]
    environment = os.environ | {name: str(value) for name, value in variables.items()}
    with (folder / "log").open("w") as log:
        return subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log).pid


def measure(settings: list[str], size: int, checkout: Path) -> list[str]:
    """Run a case on one or two hosts, and return its cells."""
    with TemporaryDirectory() as name:
        home, peaks, sent = Path(name), dict[int, int](), dict[int, list[int]]()
        metrics = home / "0/run/metrics.csv"
        ranks = [start_rank(rank, size, checkout, home, settings) for rank in range(size)]
        while len(peaks) < size:
            # A round's row is written after its exchange, and the next round first trains.
            done = metrics.read_text().count("\n") - 1 if metrics.exists() else 0
            if done not in sent:
                sent[done] = count_sent()
            for rank in set(range(size)) - peaks.keys():
                ended, status, usage = os.wait4(ranks[rank], os.WNOHANG)
                if ended:
                    peaks[rank] = usage.ru_maxrss * 1024
                if ended and status:
                    print((home / f"{rank}/log").read_text(), file=sys.stderr)
            time.sleep(0.002)
        summary = json.loads((home / "0/run/summary.json").read_text())
    model, early = 4 * summary["num_parameters"], [done for done in sent if 0 < done < ROUNDS]
    first, last = min(early), max(early)
    each = [(b - a) / (last - first) for a, b in zip(sent[first], sent[last], strict=True)]
    rest = zip(sent[last], count_sent(), each, strict=True)
    checkpoint = [max(0, b - a - (ROUNDS - last) * one) for a, b, one in rest]
    return [
        f"{model / 1e6:.1f}",
        ", ".join(f"{one / model:.2f}" for one in each) if size > 1 else "",
        ", ".join(f"{one / model:.0f}" for one in checkpoint) if size > 1 else "",
        ", ".join(f"{peaks[rank] / 1e6:,.0f}" for rank in range(size)),
        f"{summary['train_loss']:.6f}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", default=CASES, help=f"by default {' '.join(CASES)}")
    parser.add_argument("--against", type=Path, help="another checkout, which runs as well")
    options = parser.parse_args()
    programs = {"one process": (1, ROOT), "two hosts": (2, ROOT)}
    if options.against:
        programs["two hosts, other checkout"] = 2, options.against.resolve()
    print(about("cpu"), end="\n\n")
    sent = "copies sent in a round", "copies sent for a checkpoint"
    print(heading(("case", "program", "model MB", *sent, "peak MB", "train loss")))
    with joined_hosts():
        for case in options.cases:
            method, clients, width = case.split(":")
            own = f"{RUN} strategy={method} K={clients} model.hidden=[{width},{width}]".split()
            for name, program in programs.items():
                print(line([case, name, *measure(own, *program)]), flush=True)


if __name__ == "__main__":
    main()
