"""Give each run of Flower's programs a separate folder, port and environment."""

import os
import socket
import sys
import sysconfig
import tempfile
from pathlib import Path

NO_TELEMETRY_ENV = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
}

# Has the `sitecustomize` that keeps Ray from the clouds' metadata addresses. A process that starts
# Ray itself needs it first in `sys.path`, which Flower puts before PYTHONPATH.
RAY_START = str(Path(__file__).resolve().with_name("ray_start"))

# Holds a tag in the environment of every process that `fedlocal-deploy` has started.
MARKER_VARIABLE = "FEDLOCAL_DEPLOYMENT"


def create_flower_home() -> Path:
    """Create an empty folder with a short path, for Flower's state and Ray's sockets."""
    # A socket's path has at most 107 bytes (104 on a Mac), and Ray's take up to 75 of them.
    root = tempfile.gettempdir()
    return Path(tempfile.mkdtemp(prefix="fl-", dir=root if len(root) < 24 else "/tmp"))


def find_free_port() -> int:
    """Return a port of 127.0.0.1 that was free a moment ago."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def build_no_proxy_env() -> dict[str, str]:
    """Return environment variables that make programs reach this machine without an HTTP proxy.

    Flower's programs use a proxy for 127.0.0.1 too, unless that address is excluded.
    """
    excluded_hosts = os.environ.get("NO_PROXY") or os.environ.get("no_proxy")
    return dict.fromkeys(
        ("NO_PROXY", "no_proxy"), ",".join(filter(None, [excluded_hosts, "127.0.0.1,::1"]))
    )


def build_isolated_env(home: Path) -> dict[str, str]:
    """Return a copy of `os.environ` with which Flower and Ray keep all their files in `home`.

    Child processes with this environment find the same programs and modules as the caller, install
    nothing, contact no outside service, and print unbuffered.
    """
    current_env = os.environ
    programs = [
        str(Path(sys.executable).parent),
        sysconfig.get_path("scripts"),
        current_env.get("PATH"),
    ]
    modules = [RAY_START, *(entry or os.getcwd() for entry in sys.path)]
    return (
        current_env
        | NO_TELEMETRY_ENV
        | {
            "FLWR_HOME": str(home),
            "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
            # Otherwise an actor that reserves no GPU sees all of them.
            "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "1",
            # "local" keeps Ray from joining a cluster on this machine.
            "RAY_ADDRESS": "local",
            # Despite its name, this makes Ray's servers listen only on loopback on every system.
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
            "RAY_TMPDIR": str(home),
            "RAY_USAGE_STATS_ENABLED": "0",
            **build_no_proxy_env(),
            "PATH": os.pathsep.join(filter(None, programs)),
            "PYTHONPATH": os.pathsep.join(modules),
            "PYTHONUNBUFFERED": "1",
            "PYTHONIOENCODING": "utf-8",
        }
    )
