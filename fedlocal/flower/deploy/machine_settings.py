"""Settings of a machine: superlink.toml and node.toml in its folder."""

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from os import fsencode
from os.path import abspath
from pathlib import Path
from typing import Any

from fedlocal.flower.protocol.roster import ROSTER, load_private_key, load_roster
from fedlocal.utils.files.reading import read_toml
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.text import escape_control_characters

SUPERLINK_SETTINGS = "superlink.toml"
NODE_SETTINGS = "node.toml"
# The public request of a site that has made its own key.
REQUEST = "request.json"
ConfigValue = str | int | float | bool
# Keys of a node's configuration that hold paths.
PATH_KEYS = ("data", "state", "classes", "columns", "worker", "site-folder")
KEYS = ("partition-id", "num-partitions", "site-name", "server-assigns", *PATH_KEYS)
# File name of a worker's socket, and the longest portable socket path in bytes.
_SOCKET = "socket"
_MAX_SOCKET_PATH_BYTES = 103


@dataclass(frozen=True)
class NodeSettings:
    """Settings of a SuperNode.

    Attributes:
        superlink: Address of the SuperLink, HOST:PORT.
        node_config: Content of `context.node_config`; paths are absolute.
    """

    superlink: str
    node_config: Mapping[str, ConfigValue]


def load_port(superlink_folder: Path) -> int:
    """Read the port from a SuperLink's settings.

    Raises:
        FileNotFoundError: Not a SuperLink's folder.
        ValueError: Invalid settings.
    """
    port = read_toml(require_file(superlink_folder / SUPERLINK_SETTINGS)).get("port")
    if not isinstance(port, int) or not 1 <= port <= 65535:
        raise ValueError(
            f"{superlink_folder / SUPERLINK_SETTINGS}: port must be 1 to 65535, got {port}"
        )
    return port


def load_node_settings(node: Path) -> NodeSettings:
    """Read a SuperNode's settings; relative paths are resolved against the node's folder.

    Raises:
        FileNotFoundError: Not a node's folder.
        ValueError: Invalid settings.
    """
    file = node / NODE_SETTINGS
    table = read_toml(require_file(file))
    superlink = table.get("superlink")
    config = table.get("node-config")
    if (node / ROSTER).exists() and isinstance(config, dict):
        roster = load_roster(node / ROSTER)
        superlink = superlink or roster.superlink
        name = roster.find_site_name(load_private_key(node))
        # The site's position is its partition id, unless the server assigns one for a run.
        partition = {"partition-id": [*roster.keys].index(name), "num-partitions": len(roster.keys)}
        config = config | {"site-name": name, "server-assigns": True} | partition
    elif superlink is None and (node / REQUEST).exists():
        raise ValueError(
            f"{node} has pinned no roster; send {node / REQUEST} to the coordinator, and give the"
            " answer to `fedlocal-deploy pin`"
        )
    if not isinstance(superlink, str) or not isinstance(config, dict):
        raise ValueError(f'{file}: needs superlink = "HOST:PORT" and a table [node-config]')
    bad = [key for key, value in config.items() if not isinstance(value, ConfigValue)]
    if bad:
        raise ValueError(
            f"{file}: node-config takes text, numbers, true and false; {bad[0]} is none of these"
            + ("; rules follow a line [allow]" if bad[0] in ("apps", "settings") else "")
        )
    _warn_of_misplaced_settings(file, table)
    return NodeSettings(superlink, make_paths_absolute(config, node))


def _warn_of_misplaced_settings(file: Path, table: Mapping[str, Any]) -> None:
    """Print the keys of node.toml that are on the wrong side of the line [node-config]."""
    others = {key: table[key] for key in table if key not in ("superlink", "node-config", "allow")}
    places = dict.fromkeys(flatten(others), "below")
    if "superlink" in table["node-config"] and "superlink" not in table:
        places["superlink"] = "above"
    for key, place in places.items():
        text = f"{file}: {key} has no effect; it belongs {place} the line [node-config]"
        print(escape_control_characters(text), file=sys.stderr)


def get_default_node_folders(node: Path) -> dict[str, ConfigValue]:
    """Return the default paths for the node config keys "state", "worker" and "site-folder".

    "site-folder" is the folder `node` itself, which receives the trained models. Its subfolder
    "state" holds the clients' states, and "worker" holds the socket of the long-lived training
    process. "worker" is omitted if its path is too long for a Unix socket.
    """
    folders = {name: abspath(node / name) for name in ("state", "worker")}
    if len(fsencode(Path(folders["worker"]) / _SOCKET)) > _MAX_SOCKET_PATH_BYTES:
        del folders["worker"]
    return {**folders, "site-folder": abspath(node)}


def make_paths_absolute(
    config: Mapping[str, ConfigValue], base_dir: Path
) -> dict[str, ConfigValue]:
    """Return a copy of a node config whose relative paths are resolved against `base_dir`.

    The ClientApp needs absolute paths, because it runs in another working directory.
    """
    resolved = dict(config)
    for key, value in config.items():
        if key in PATH_KEYS and isinstance(value, str) and value:
            resolved[key] = abspath(base_dir / Path(value).expanduser())
    return resolved


def format_address(host: str, port: int) -> str:
    """Return HOST:PORT, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_address(address: str) -> tuple[str, int]:
    """Split HOST:PORT into (host, port); raise ValueError for any other form."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit() or "/" in host:
        raise ValueError(f"superlink must be HOST:PORT without https://, got {address!r}")
    return host.strip("[]"), int(port)


def require_file(path: Path) -> Path:
    """Return the path; raise FileNotFoundError if no file is there."""
    if not path.is_file():
        if path.name == SUPERLINK_SETTINGS and path.parent.is_dir():
            raise FileNotFoundError(
                f"no file {path}; give the folder named superlink that `fedlocal-deploy init` made"
            )
        raise FileNotFoundError(f"no file {path}; `fedlocal-deploy init DIR` makes such folders")
    return path
