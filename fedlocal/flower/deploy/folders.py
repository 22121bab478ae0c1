"""Create a deployment's folders, one self-contained folder per machine.

DIR/                  stays where it was made
  ca.key ca.crt       the authority; needed again only to renew
  superlink/          goes to the SuperLink's machine
    ca.crt server.crt server.key superlink.toml nodes/0.pub nodes/1.pub ...
  nodes/0/ ...        each goes to one SuperNode's machine
    ca.crt node.key node.toml

Each machine's folder also has constraints.txt with the pinned versions, and a .gitignore.
Sites with names have them in place of the numbers. `membership.py` adds and removes sites.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

import tomli_w

from fedlocal.flower.deploy import certificates
from fedlocal.flower.deploy.allow.rules import format_default_rules
from fedlocal.flower.deploy.machine_settings import (
    NODE_SETTINGS,
    SUPERLINK_SETTINGS,
    ConfigValue,
    NodeSettings,
    format_address,
    require_file,
)
from fedlocal.flower.host.software import CONSTRAINTS, format_pip_constraints
from fedlocal.flower.protocol.roster import (
    NODE_KEY,
    ROSTER,
    check_site_names,
    generate_node_key_pair,
    load_roster,
)
from fedlocal.utils.files.reading import read_toml
from fedlocal.utils.files.writing import write_atomically

CA_CERT = "ca.crt"
CA_KEY = "ca.key"
SERVER_CERT = "server.crt"
SERVER_KEY = "server.key"
LOOPBACK = {"localhost", "127.0.0.1", "::1"}
SUPERLINK = "superlink"
NODES = "nodes"
GITIGNORE = ".gitignore"

_RULES_COMMENT = (
    "# The site's rules. This hash accepts fedlocal's built-in methods. Add that of each further\n"
    "# app after a review; `fedlocal-deploy hash APP` prints it.\n"
)
_NODE_COMMENT = (
    "# Every key of node-config reaches the app. Add `data` here for the local data (a\n"
    "# table, a .npz file, a folder of images, or a function as FILE.py:NAME), and `state` for\n"
    "# the folder in which the machine keeps the client state that must survive a restart.\n"
)


def create_deployment(
    folder: Path,
    hosts: Sequence[str],
    num_nodes: int | None,
    port: int,
    days: int,
    names: Sequence[str] = (),
) -> None:
    """Create a deployment's certificate authority, and a folder with keys for each machine.

    Args:
        folder: New or empty folder.
        hosts: Names and addresses of the SuperLink; the nodes use the first.
        num_nodes: Number of SuperNodes; node i holds partition i. None leaves it to the sites to
            make their keys.
        port: Port of the SuperLink.
        days: Validity of its certificate in days.
        names: Name of each node's site; without names, sites are known by their numbers.

    Raises:
        FileExistsError: The folder is not empty.
        ValueError: An invalid host, name, number of nodes or number of days.
    """
    if num_nodes is not None and num_nodes < 1:
        raise ValueError(f"a deployment needs at least one node, got {num_nodes}")
    if names and len(names) != num_nodes:
        raise ValueError(f"there are {len(names)} names for {num_nodes} nodes")
    check_site_names(names)
    check_empty(folder)
    authority = certificates.create_certificate_authority()
    server = certificates.issue_server_certificate(authority, hosts, days)
    for private in (folder, folder / SUPERLINK):
        create_private_folder(private)
    (folder / NODES).mkdir(mode=0o700)
    ca = certificates.certificate_to_pem(authority)
    _write_file(folder / CA_KEY, certificates.key_to_pem(authority), secret=True)
    for holder in (folder, folder / SUPERLINK):
        _write_file(holder / CA_CERT, ca)
    _write_server_credentials(folder / SUPERLINK, server)
    names_entry = {"names": [*names]} if names else {}
    _write_file(
        folder / SUPERLINK / SUPERLINK_SETTINGS, tomli_w.dumps({"port": port} | names_entry)
    )
    (folder / SUPERLINK / NODES).mkdir()
    for index in range(num_nodes or 0):
        config = {"partition-id": index, "num-partitions": num_nodes}
        name = names[index] if names else str(index)
        name_entry = {"site-name": name} if names else {}
        _create_node_folder(
            folder, name, ca, NodeSettings(format_address(hosts[0], port), config | name_entry)
        )
    pins = format_pip_constraints()
    for machine in (folder / SUPERLINK, *list_node_folders(folder)):
        _write_file(machine / CONSTRAINTS, pins)


def check_empty(folder: Path) -> None:
    """Raise FileExistsError unless the folder is new or empty."""
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise FileExistsError(f"{folder} exists and is not empty; nothing is overwritten")


def create_private_folder(folder: Path) -> None:
    """Create a folder that only its owner can read, and that git ignores wherever it is copied."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.chmod(0o700)
    _write_file(folder / GITIGNORE, "*\n")


def _create_node_folder(folder: Path, name: str, ca: bytes, settings: NodeSettings) -> None:
    """Create a node's folder with a new key, and store the public key in the SuperLink's folder."""
    node = folder / NODES / name
    create_private_folder(node)
    private, public = generate_node_key_pair()
    _write_file(node / CA_CERT, ca)
    _write_file(node / NODE_KEY, private, secret=True)
    _write_file(folder / SUPERLINK / NODES / f"{name}.pub", public)
    address = tomli_w.dumps({"superlink": settings.superlink})
    _write_file(node / NODE_SETTINGS, f"{address}\n{format_node_sections(settings.node_config)}")


def format_node_sections(node_config: Mapping[str, ConfigValue]) -> str:
    """Return the sections of a new node.toml. Lines that are added at its end are node settings."""
    config = tomli_w.dumps({"node-config": {**node_config}})
    return f"{_RULES_COMMENT}{format_default_rules()}\n{config}{_NODE_COMMENT}"


def renew_certificate(folder: Path, hosts: Sequence[str] | None, days: int) -> Path:
    """Issue a new TLS key and certificate for the SuperLink; the nodes' files stay valid.

    `folder` is that of `create_deployment`. Without `hosts`, those of the old certificate stay.

    Returns:
        The SuperLink's folder, whose server.crt and server.key are new.

    Raises:
        FileNotFoundError: The folder was not created by `create_deployment`.
        ValueError: A host or the number of days is invalid, or the certificate authority would
            expire before the new certificate.
    """
    ca = require_file(folder / CA_CERT).read_bytes()
    key = require_file(folder / CA_KEY).read_bytes()
    authority = certificates.load_credentials(ca, key)
    superlink = folder / SUPERLINK
    if hosts is None:
        hosts = certificates.list_hosts(load_certificate(superlink / SERVER_CERT))
    _write_server_credentials(
        superlink, certificates.issue_server_certificate(authority, hosts, days)
    )
    return superlink


def load_certificate(path: Path) -> certificates.x509.Certificate:
    """Read an X.509 certificate from a PEM file.

    Raises:
        FileNotFoundError: No such file.
        ValueError: Not a certificate.
    """
    try:
        return certificates.x509.load_pem_x509_certificate(require_file(path).read_bytes())
    except ValueError as error:
        raise ValueError(f"{path}: not a certificate in PEM format ({error})") from error


def has_loopback_only_certificate(superlink_folder: Path) -> bool:
    """Return whether a SuperLink's certificate names only loopback hosts."""
    server = superlink_folder / SERVER_CERT
    return server.exists() and set(certificates.list_hosts(load_certificate(server))) <= LOOPBACK


def list_public_key_files(superlink_folder: Path) -> list[Path]:
    """Return the nodes' public key files in a SuperLink's folder, in numerical order."""
    return sorted(
        (superlink_folder / NODES).glob("*.pub"), key=lambda key: (len(key.stem), key.stem)
    )


def list_site_names(superlink_folder: Path) -> list[str]:
    """Read the names of the sites from a SuperLink's folder, in the order of their partition ids.

    Raises:
        ValueError: Its settings are invalid.
    """
    if (superlink_folder / ROSTER).exists():
        return [*load_roster(superlink_folder / ROSTER).keys]
    file = require_file(superlink_folder / SUPERLINK_SETTINGS)
    names = read_toml(file).get(
        "names", [key.stem for key in list_public_key_files(superlink_folder)]
    )
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise ValueError(f'{file}: names must be a list such as ["north", "south"], got {names}')
    return names


def list_node_folders(folder: Path) -> list[Path]:
    """Return the nodes' folders of a whole deployment, in the order of their numbers."""
    nodes = (entry.parent for entry in (folder / NODES).glob(f"*/{NODE_SETTINGS}"))
    return sorted(nodes, key=lambda node: (len(node.name), node.name))


def _write_server_credentials(superlink_folder: Path, server: certificates.Credentials) -> None:
    """Write the server's TLS private key and certificate into the SuperLink's folder."""
    # The key first: a certificate without its key would stop a SuperLink from starting.
    _write_file(superlink_folder / SERVER_KEY, certificates.key_to_pem(server), secret=True)
    _write_file(superlink_folder / SERVER_CERT, certificates.certificate_to_pem(server))


def _write_file(path: Path, content: bytes | str, secret: bool = False) -> None:
    """Write a file atomically; a `secret` file is readable by its owner only."""
    write_atomically(path, content, 0o600 if secret else 0o644)
