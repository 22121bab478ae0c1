"""Test hosts in network namespaces of their own, with no route out, and a deployment on them."""

import os
import secrets
import shutil
import subprocess
import sys
import sysconfig
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from tests.support.data.descriptions import describe_table
from tests.support.flower.lab import NAMES, ROWS, write_table

LINK, ADDRESS = "link", "10.77.0.1"
DEPLOY = str(Path(sysconfig.get_path("scripts")) / "fedlocal-deploy")
# Ends the hosts when its input is closed, which happens at any end of its parent.
JANITOR = """
read _
for host in "$@"; do
    while pids=$(ip netns pids "$host") && [ -n "$pids" ]; do kill -9 $pids; sleep 0.1; done
    ip netns delete "$host"
done
"""


def ip(*words: str) -> str:
    return subprocess.run(["ip", *words], check=True, capture_output=True, text=True).stdout


def until(condition, seconds: float = 600) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "waited too long"
        time.sleep(0.3)


class Hosts:
    """The SuperLink's host and one for each site. Each has a folder, and a log next to it."""

    def __init__(self, home: Path, prefix: str) -> None:
        self.home, self._prefix = home, prefix
        self.services: dict[str, subprocess.Popen] = {}
        self.supervised = set[str]()
        self.variables: dict[str, dict[str, str]] = {}
        self._others: list[subprocess.Popen] = []

    def namespace(self, host: str) -> str:
        return f"{self._prefix}-{host}"

    def connect(self) -> None:
        switch = self.namespace("switch")
        ip("-n", switch, "link", "add", "br0", "up", "type", "bridge")
        for number, host in enumerate([LINK, *NAMES], start=1):
            own = self.namespace(host)
            ip(
                "-n",
                switch,
                "link",
                "add",
                f"v{host}",
                "type",
                "veth",
                "peer",
                "eth0",
                "netns",
                own,
            )
            ip("-n", switch, "link", "set", f"v{host}", "master", "br0", "up")
            ip("-n", own, "addr", "add", f"10.77.0.{number}/24", "dev", "eth0")
            for device in ("eth0", "lo"):
                ip("-n", own, "link", "set", device, "up")
            (self.home / host).mkdir()

    def install(self, has_tables: bool) -> None:
        """Do the steps of docs/deploy/deployment.md up to the start of the programs."""
        init = [DEPLOY, "init", "keys", "--host", ADDRESS, "--names", *NAMES]
        subprocess.run(init, cwd=self.home, check=True, capture_output=True)
        shutil.copytree(self.home / "keys/superlink", self.home / LINK / "superlink")
        for seed, name in enumerate(NAMES):
            shutil.copytree(self.home / "keys/nodes" / name, self.home / name / name)
            if has_tables:
                write_table(self.home / name / "train.csv", ROWS[name], seed)
        if has_tables:
            columns = build_shared_preprocessing(
                {n: describe_table(self.home / n / "train.csv", "outcome") for n in NAMES}
            )
            for host in (LINK, *NAMES):
                (self.home / host / "columns.json").write_text(columns.to_json())

    def command(self, host: str, *words: str, log: str = "") -> subprocess.Popen:
        """Start `fedlocal-deploy` on a host."""
        variables = {k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")}
        variables |= self.variables.get(host, {})
        with (self.home / f"{log or host}.log").open("ab") as output:
            process = subprocess.Popen(
                ["ip", "netns", "exec", self.namespace(host), DEPLOY, *words],
                cwd=self.home / host,
                env=variables | {"HOME": str(self.home / host), "OMP_NUM_THREADS": "1"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self._others.append(process)
        return process

    def call(self, *words: str) -> tuple[int, str]:
        """Run a command of the operator to its end; return its exit code and output."""
        name = f"{words[0]}-{len(self._others)}"
        code = self.wait(self.command(LINK, *words, log=name))
        return code, self.log(name)

    def start(self, *hosts: str, supervised: bool = True) -> None:
        """Start the SuperLink or the SuperNode of each host."""
        for host in hosts:
            data = ["--data", "train.csv"] * (self.home / host / "train.csv").exists()
            words = ["superlink", "superlink"] if host == LINK else ["supernode", host, *data]
            self.services[host] = self.command(host, *words)
            if supervised:
                self.supervised.add(host)

    def until(self, condition, seconds: float = 600) -> None:
        """Wait, and meanwhile restart the services that have failed, as systemd does."""

        def holds() -> bool:
            self.start(*[host for host in self.supervised if self.services[host].poll()])
            return condition()

        until(holds, seconds)

    def wait(self, process: subprocess.Popen, seconds: float = 900) -> int:
        self.until(lambda: process.poll() is not None, seconds)
        return process.returncode

    def pids(self, host: str) -> list[int]:
        return [*map(int, ip("netns", "pids", self.namespace(host)).split())]

    def kill(self, host: str, spared: int = 0) -> None:
        """Kill the processes of a host, as a power failure does."""
        while pids := [str(pid) for pid in self.pids(host) if pid != spared]:
            subprocess.run(["kill", "-9", *pids], capture_output=True, check=False)

    def plug(self, host: str, is_connected: bool) -> None:
        """Connect a host, or drop its packets without telling either end."""
        state = ["master", "br0"] if is_connected else ["nomaster"]
        ip("-n", self.namespace("switch"), "link", "set", f"v{host}", *state)

    def limit(self, host: str, up_kbit: int, down_kbit: int = 10**6, queue_ms: int = 200) -> None:
        """Set the rates of a host's link, and the longest wait of a packet in each direction."""
        for sender, device, kbit in ((host, "eth0", up_kbit), ("switch", f"v{host}", down_kbit)):
            limit = f"root tbf rate {kbit}kbit burst 32kb latency {queue_ms}ms"
            command = f"tc -n {self.namespace(sender)} qdisc replace dev {device} {limit}"
            subprocess.run(command.split(), check=True)

    def log(self, name: str) -> str:
        return (self.home / f"{name}.log").read_text(errors="replace")

    def rounds_done(self, folder: str) -> int:
        file = self.home / LINK / folder / "metrics.csv"
        return max(0, len(file.read_text().splitlines()) - 1) if file.exists() else 0

    def reap(self) -> None:
        for process in self._others:
            process.wait()


@contextmanager
def deployed_hosts(home: Path, has_tables: bool):
    """Yield hosts with their keys in place; skip the test where there can be no namespaces."""
    if sys.platform != "linux" or os.geteuid() != 0 or shutil.which("ip") is None:
        pytest.skip("test hosts need Linux, root and the command ip")
    hosts = Hosts(home, f"fl{secrets.token_hex(3)}")
    namespaces = [*map(hosts.namespace, (LINK, *NAMES, "switch"))]
    janitor = subprocess.Popen(
        ["sh", "-c", JANITOR, "janitor", *namespaces],
        stdin=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        try:
            for namespace in namespaces:
                ip("netns", "add", namespace)
        except subprocess.CalledProcessError as error:
            pytest.skip(f"there can be no network namespaces here: {error.stderr}")
        hosts.connect()
        hosts.install(has_tables)
        yield hosts
    except BaseException:
        for log in sorted(home.glob("*.log")):
            lines = [line for line in hosts.log(log.stem).splitlines() if "HTTP/1.1" not in line]
            print(f"--- {log.name}", *lines[-60:], sep="\n")
        raise
    finally:
        janitor.communicate()
        hosts.reap()
