"""Command-line flags and environment of the Flower programs in a deployment."""

import os
import shlex
import shutil
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from pathlib import Path

import tomli_w

from fedlocal.flower.deploy import folders
from fedlocal.flower.deploy.allow.rules import load_site_allowlist
from fedlocal.flower.deploy.machine_settings import ConfigValue, NodeSettings, format_address
from fedlocal.flower.deploy.processes import Program
from fedlocal.flower.host.isolation import NO_TELEMETRY_ENV, build_no_proxy_env, find_free_port
from fedlocal.utils.files.reading import read_toml
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.machine.memory import build_huge_pages_env

# The connection's name for `flwr run APP NAME`.
CONNECTION = "fedlocal"
# The SuperLink's database, in its folder.
DATABASE = "state.db"
# Addresses to listen on that are also reachable through loopback.
LISTEN_ADDRESSES = ("0.0.0.0", "127.0.0.1", "::")
# The ServerApp's shortest pause between polls for replies, and the SuperExec's pause between polls
# for runs, in seconds.
_POLL_INTERVALS = {"FEDLOCAL_POLL_SECONDS": "0.1", "FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "3"}

_HERE = Path(__file__).parent
_SCRIPTS = Path(sysconfig.get_path("scripts"))


def get_flower_home(folder: Path) -> Path:
    """Return the subfolder of a SuperLink's or node's folder that serves as its $FLWR_HOME."""
    return folder.absolute() / "flwr"


def build_superlink_program(
    folder: Path,
    port: int,
    listen_address: str,
    *,
    insecure: bool = False,
    allow_remote_control: bool = False,
) -> Program:
    """Return the command that starts the SuperLink on a free loopback port, behind its proxy.

    Args:
        folder: The SuperLink's folder.
        port: The proxy's port, over which everything is reached.
        listen_address: The IP address on which the proxy listens, one of `LISTEN_ADDRESSES`.
        insecure: Whether to turn off encryption and authentication of nodes.
        allow_remote_control: Let other machines add nodes and start runs too.
    """
    folder = folder.absolute()
    proxy = "--open-proxy" if allow_remote_control else "--proxy"
    command = _build_script_command("watchdog.py", proxy, format_address(listen_address, port))
    command += [find_flower_program("flower-superlink")]
    if insecure:
        command += ["--insecure"]
    else:
        command += ["--ssl-certfile", str(folder / folders.SERVER_CERT)]
        command += ["--ssl-keyfile", str(folder / folders.SERVER_KEY)]
        command += ["--ssl-ca-certfile", str(folder / folders.CA_CERT)]
        command += ["--enable-supernode-auth"]
    command += ["--disable-runtime-dependency-installation"]
    command += ["--database", str(folder / DATABASE)]
    command += ["--host", "127.0.0.1", "--port", str(find_free_port())]
    return Program(command, build_flower_env(get_flower_home(folder)) | _read_env(_POLL_INTERVALS))


def build_registration_program(
    folder: Path, port: int, listen_address: str, key_files: Sequence[Path]
) -> Program:
    """Return the command that registers the nodes' public keys with the local SuperLink.

    The SuperLink's proxy listens at `listen_address` and `port`.
    """
    command = _build_script_command("register_keys.py", _choose_loopback(listen_address), str(port))
    command += [find_flower_program("flwr"), CONNECTION]
    command += [str(key.absolute()) for key in key_files]
    return Program(command, build_flower_env(get_flower_home(folder)))


def build_supernode_program(
    folder: Path, settings: NodeSettings, port: int, *, insecure: bool = False
) -> Program:
    """Return the command that starts a SuperNode and its task launcher.

    The launcher starts a ClientApp process for each message. It enforces the site's rules, the
    [allow] section of node.toml, unless that accepts any app at the time of this call.

    `port` is for the app's processes, on loopback only. `insecure` turns off encryption and
    authentication.

    Raises:
        ValueError: The rules are missing or invalid.
    """
    folder = folder.absolute()
    command = _build_script_command("watchdog.py", find_flower_program("flower-supernode"))
    if insecure:
        command += ["--insecure"]
    else:
        command += ["--root-certificates", str(folder / folders.CA_CERT)]
        command += ["--auth-supernode-private-key", str(folder / folders.NODE_KEY)]
    command += ["--superlink", settings.superlink, "--host", "127.0.0.1", "--port", str(port)]
    command += ["--node-config", format_flower_config(settings.node_config)]
    command += ["--isolation", "process", "--launcher"]
    if load_site_allowlist(folder) is not None:
        command += [str(folder)]
    return Program(command, build_flower_env(get_flower_home(folder)))


def write_flower_connection_config(
    folder: Path, port: int, listen_address: str, *, insecure: bool = False
) -> None:
    """Add the SuperLink to Flower's config.toml, for `flwr run`; keep other connections.

    The SuperLink's proxy listens at `listen_address` and `port`, without TLS if `insecure` is set.

    Raises:
        ValueError: The existing file is not valid TOML.
    """
    file = get_flower_home(folder) / "config.toml"
    connection: dict[str, ConfigValue] = {
        "address": format_address(_choose_loopback(listen_address), port)
    }
    if insecure:
        connection["insecure"] = True
    else:
        connection["root-certificates"] = str(folder.absolute() / folders.CA_CERT)
    content = read_toml(file) if file.exists() else {}
    content.setdefault("superlink", {}).setdefault("default", CONNECTION)
    content["superlink"][CONNECTION] = connection
    file.parent.mkdir(mode=0o700, exist_ok=True)
    write_atomically(file, tomli_w.dumps(content))


def format_flower_config(config: Mapping[str, ConfigValue]) -> str:
    """Format keys and values as Flower's command line takes them: KEY=VALUE KEY=VALUE.

    Raises:
        ValueError: A value cannot be written on the command line, or a key is invalid.

    >>> format_flower_config({"partition-id": 0, "data": "/srv/my data", "gpu": True})
    "partition-id=0 data='/srv/my data' gpu=true"
    """
    words = []
    for key, value in config.items():
        if not key.replace("-", "").replace("_", "").isalnum():
            raise ValueError(
                f"{key!r} is not a key; a key may contain letters, digits, - and _ only"
            )
        words.append(f"{key}={_format_value(value)}")
    return " ".join(words)


def build_flower_env(home: Path) -> dict[str, str]:
    """Return the additional environment variables for Flower's programs.

    They set FLWR_HOME to `home`, put this Python's scripts on the PATH, turn telemetry off by
    default, bypass HTTP proxies for loopback, and configure huge memory pages.
    """
    return {
        "FLWR_HOME": str(home),
        "PATH": f"{_SCRIPTS}{os.pathsep}{os.environ.get('PATH', os.defpath)}",
        **_read_env(NO_TELEMETRY_ENV),
        **build_no_proxy_env(),
        **build_huge_pages_env(),
    }


def find_flower_program(name: str) -> str:
    """Return the path of one of Flower's programs, looking next to this Python first.

    Raises:
        FileNotFoundError: It is not installed.
    """
    path = shutil.which(name, path=str(_SCRIPTS)) or shutil.which(name)
    if path is None:
        raise FileNotFoundError(f"there is no program {name}; uv pip install 'flwr[simulation]'")
    return path


def format_program(program: Program) -> str:
    """Format a program as a shell command line."""
    # Flower's programs find each other on the PATH.
    words = [f'PATH={shlex.quote(str(_SCRIPTS))}:"$PATH"']
    for name, value in program.environment.items():
        if name.startswith("FLWR_"):
            words.append(f"{name}={shlex.quote(value)}")
    return f"{' '.join(words)} {shlex.join(program.command)}"


def _read_env(defaults: Mapping[str, str]) -> dict[str, str]:
    """Return the values of these environment variables, or their defaults if they are not set."""
    return {key: os.environ.get(key, default) for key, default in defaults.items()}


def _choose_loopback(listen_address: str) -> str:
    """Return the loopback address at which a program listening on `listen_address` is reached."""
    return "::1" if listen_address == "::" else "127.0.0.1"


def _build_script_command(name: str, *arguments: str) -> list[str]:
    """Return the command that runs a Python script of this package by its path."""
    # -P: files next to the script must not hide Python's own modules.
    return [sys.executable, "-P", str(_HERE / name), *arguments]


def _format_value(value: ConfigValue) -> str:
    """Format and quote a value for Flower's command line."""
    if isinstance(value, bool):
        return str(value).lower()
    if not isinstance(value, str):
        return str(value)
    quote = "'" if "'" not in value else '"'
    if not value.isprintable() or (quote == '"' and ('"' in value or "\\" in value)):
        raise ValueError(f"Flower cannot take this value, with quotes or line breaks: {value!r}")
    return f"{quote}{value}{quote}"
