"""Emulate the link between two hosts in new network namespaces.

Needs Linux, root, `ip` and `tc`. A `DelayedLink` also needs Debian's packages vde-switch,
vde-wirefilter and iputils-ping, which work where the kernel lacks netem.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[1]
# Bytes that an idle device sends without a wait.
_BURSTS = {"lo": "64kb", "eth0": "16kb"}


@dataclass(frozen=True)
class Loopback:
    """A link without latency whose directions share `mbit` Mbit/s; None is no limit."""

    mbit: int | None = None

    device = "lo"
    first_address = "127.0.0.1"
    namespaces = ("host0", "host0")

    def format_setup(self) -> str:
        """Return the shell commands that create the namespace."""
        return "ip netns add host0; ip -n host0 link set lo up mtu 9000"


@dataclass(frozen=True)
class DelayedLink:
    """A link with latency, and with `mbit` Mbit/s in each direction; None is no limit."""

    mbit: int | None
    round_trip_ms: float

    device = "eth0"
    first_address = "10.77.0.1"
    namespaces = ("host0", "host1")

    def format_setup(self) -> str:
        """Return the shell commands that create two namespaces, and join them by a delay."""
        return f"""
        for i in 0 1; do
            ip netns add host$i
            ip link add bridge$i up type bridge
            ip link add veth$i type veth peer name eth0 netns host$i
            ip tuntap add tap$i mode tap
            ip link set veth$i master bridge$i up
            ip link set tap$i master bridge$i up
            ip -n host$i address add 10.77.0.$((i + 1))/24 dev eth0
            ip -n host$i link set eth0 up
            ip -n host$i link set lo up
        done
        vde_switch --daemon --hub --tap tap0 --sock /run/hub
        sleep infinity | wirefilter -v /run/hub:tap://tap1 -d {self.round_trip_ms / 2} &
        ip netns exec host1 ping -c 1 -w 10 {self.first_address}
        """


Link = Loopback | DelayedLink


class Host(NamedTuple):
    """One end of a link; `namespace` is the file of its network namespace."""

    link: Link
    rank: int
    namespace: str

    def wrap_command(self, *command: str) -> list[str]:
        """Return a command that runs the given one on this host."""
        return ["nsenter", f"--net={self.namespace}", *command]

    def start_rank(
        self, arguments: Sequence[str], checkout: Path = ROOT, port: int = 29500, **options: Any
    ) -> subprocess.Popen[str]:
        """Start Python as one of two ranks; `options` are those of `Popen`."""
        variables = _build_environment(checkout) | {
            "RANK": str(self.rank),
            "WORLD_SIZE": "2",
            "MASTER_ADDR": self.link.first_address,
            "MASTER_PORT": str(port),
            "GLOO_SOCKET_IFNAME": self.link.device,
        }
        command = self.wrap_command(sys.executable, *arguments)
        return subprocess.Popen(command, env=variables, text=True, **options)


@contextmanager
def emulate_link(link: Link) -> Iterator[list[Host]]:
    """Create a link, and yield its two hosts."""
    # The shell and its programs end when its input closes, as at any end of this process.
    script = f"mount -t tmpfs none /run; ({link.format_setup()}) >/dev/null; echo ready; cat"
    command = ["unshare", "--net", "--mount", "--pid", "--kill-child", "sh", "-ec", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        assert shell.stdout is not None
        if not shell.stdout.readline():
            raise RuntimeError(f"cannot create {link}; see the requirements in {__file__}")
        folder = f"/proc/{shell.pid}/root/run/netns"
        hosts = [Host(link, rank, f"{folder}/{name}") for rank, name in enumerate(link.namespaces)]
        if link.mbit:
            limit = _build_limit_command(link.device, link.mbit)
            for host in hosts:
                subprocess.run(host.wrap_command(*limit), check=True)
        yield hosts


def run_ranks(link: Link, arguments: Sequence[str]) -> None:
    """Run Python as two ranks on a new link; the failure of one ends the other."""
    with emulate_link(link) as hosts, ThreadPoolExecutor() as pool:
        ranks = [host.start_rank(arguments) for host in hosts]
        try:
            for ended in as_completed(pool.submit(rank.wait) for rank in ranks):
                if ended.result():
                    raise subprocess.CalledProcessError(ended.result(), arguments)
        finally:
            for rank in ranks:
                rank.kill()


def run_in_namespace(script: str, has_ranks: bool, link: Link = Loopback()) -> None:
    """Start a script with this program's arguments and `--inside`, as two ranks or one process."""
    arguments = [script, *sys.argv[1:], "--inside"]
    if has_ranks:
        return run_ranks(link, arguments)
    with emulate_link(link) as (host, _):
        command = host.wrap_command(sys.executable, *arguments)
        subprocess.run(command, env=_build_environment(ROOT), check=True)


def limit_link(mbit: int, device: str = "lo") -> None:
    """Set the rate at which the host of this process sends."""
    subprocess.run(_build_limit_command(device, mbit), check=True)


@contextmanager
def limit_port(mbit: int, port: int) -> Iterator[None]:
    """Limit only the traffic from and to one port of an unlimited `Loopback`, to a shared rate."""
    commands = f"""qdisc add dev lo root handle 1: htb
    class add dev lo parent 1: classid 1:1 htb rate {mbit}mbit burst 64kb cburst 64kb quantum 9000
    filter add dev lo parent 1: u32 match ip sport {port} 0xffff flowid 1:1
    filter add dev lo parent 1: u32 match ip dport {port} 0xffff flowid 1:1"""
    subprocess.run(["tc", "-batch", "-"], input=commands, text=True, check=True)
    try:
        yield
    finally:
        subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)


def read_time_and_bytes() -> tuple[float, int]:
    """Return the time, and the bytes that have crossed this rank's link in both directions."""
    device = os.environ["GLOO_SOCKET_IFNAME"]
    counters = Path("/proc/net/dev").read_text().partition(f" {device}:")[2].split()
    received, sent = int(counters[0]), int(counters[8])
    return time.perf_counter(), sent if device == "lo" else received + sent


def _build_limit_command(device: str, mbit: int) -> list[str]:
    limit = f"tbf rate {mbit}mbit burst {_BURSTS[device]} latency 2s"
    return f"tc qdisc replace dev {device} root {limit}".split()


def _build_environment(checkout: Path) -> dict[str, str]:
    return os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(checkout)}
