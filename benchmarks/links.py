"""Emulate a link on the loopback of a new network namespace; needs Linux, root, `ip` and `tc`."""

import os
import subprocess
import sys
from pathlib import Path


def run_in_namespace(script: str, has_ranks: bool) -> None:
    """Start a script with this program's arguments and `--inside`, as two ranks or one process."""
    command = ["unshare", "-n", "sh", "-c", 'ip link set lo up mtu 9000 && exec "$@"', "sh"]
    command.append(sys.executable)
    if has_ranks:
        command += ["-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
    variables = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    variables["PYTHONPATH"] = str(Path(__file__).parents[1])
    subprocess.run([*command, script, *sys.argv[1:], "--inside"], env=variables, check=True)


def limit_link(mbit: int) -> None:
    """Set the rate of the loopback, which both directions share."""
    command = f"tc qdisc replace dev lo root tbf rate {mbit}mbit burst 64kb latency 2s"
    subprocess.run(command.split(), check=True)
