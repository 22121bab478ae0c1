"""Check a deployment's files; each check returns a description or raises an error with a fix."""

import os
import stat
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

from fedlocal.flower.deploy import certificates, folders
from fedlocal.flower.deploy.certificates import derive_public_key
from fedlocal.flower.deploy.machine_settings import (
    KEYS,
    ConfigValue,
    NodeSettings,
    require_file,
    split_address,
)
from fedlocal.utils.checks import did_you_mean


def check_key_permissions(path: Path) -> str:
    """Check that only its owner can read a private key file; return its name and mode as text."""
    mode = stat.S_IMODE(require_file(path).stat().st_mode)
    if mode & 0o077:
        raise ValueError(f"{path} can be read by others (mode {mode:o}); chmod 600 {path}")
    if not os.access(path, os.R_OK):
        raise ValueError(f"{path} cannot be read by this user; chown it, or run as its owner")
    return f"{path.name}, mode {mode:o}"


def check_ca_certificate(path: Path) -> str:
    """Check that the CA certificate is currently valid; return a line with its expiry date."""
    expiry = _check_certificate_dates(
        folders.load_certificate(path), path, "create a new deployment"
    )
    return f"valid until {expiry}"


def check_server_certificate(folder: Path) -> str:
    """Check that the server's certificate is valid, signed by the authority, and fits its key.

    Returns:
        A line with its hosts and expiry date, for the report of `fedlocal-deploy doctor`.
    """
    file = folder / folders.SERVER_CERT
    certificate = folders.load_certificate(file)
    until = _check_certificate_dates(
        certificate, file, "`fedlocal-deploy renew DIR` makes a new one"
    )
    if not certificates.is_signed_by(
        certificate, folders.load_certificate(folder / folders.CA_CERT)
    ):
        raise ValueError(
            f"{file} is not signed by {folders.CA_CERT}; copy both from the same deployment"
        )
    key = require_file(folder / folders.SERVER_KEY).read_bytes()
    try:
        certificates.load_credentials(file.read_bytes(), key)
    except ValueError as error:
        raise ValueError(
            f"{folders.SERVER_KEY} next to {file}: {error}; copy both together"
        ) from error
    return f"for {', '.join(certificates.list_hosts(certificate))}; valid until {until}"


def check_public_keys(folder: Path) -> str:
    """Check that the SuperLink's folder has public keys of nodes, all ECDSA and distinct.

    Returns:
        A line with the number of nodes, for the report of `fedlocal-deploy doctor`.
    """
    files = folders.list_public_key_files(folder)
    if not files:
        raise ValueError(
            f"no public keys {folder}/nodes/*.pub; the SuperLink would reject every SuperNode"
        )
    seen: dict[bytes, Path] = {}
    for file in files:
        key = file.read_bytes()
        if not key.startswith(b"ecdsa-sha2-nistp"):
            raise ValueError(f"{file} is not a public key on a NIST curve; copy it again")
        if key in seen:
            raise ValueError(
                f"{file} and {seen[key]} are the same key; every node needs its own key"
            )
        seen[key] = file
    return f"{len(files)} nodes"


def check_node_key(folder: Path) -> str:
    """Check that the node's folder has a usable private key; return a status line for display."""
    file = require_file(folder / folders.NODE_KEY)
    try:
        derive_public_key(file.read_bytes())
    except ValueError as error:
        raise ValueError(f"{file}: {error}; copy the node's folder again") from error
    return "on a NIST curve"


def check_partition_id(config: Mapping[str, ConfigValue]) -> str:
    """Check that 0 <= `partition-id` < `num-partitions`; return a status line such as "0 of 3"."""
    index = config.get("partition-id")
    count = config.get("num-partitions")
    if not isinstance(index, int) or not isinstance(count, int) or not 0 <= index < count:
        raise ValueError(
            f"partition-id must be 0 to num-partitions - 1, got {index} of {count}; see node.toml"
        )
    return f"{index} of {count}"


def check_config_key_spelling(config: Mapping[str, ConfigValue]) -> str:
    """Raise ValueError if a key of the node config looks like a misspelling of a known key.

    Returns:
        A status line that lists any other unknown keys, which a user's app may read.
    """
    custom_keys = sorted(config.keys() - KEYS)
    for key in custom_keys:
        if suggestion := did_you_mean(key, KEYS):
            raise ValueError(f"unknown key node-config.{key}{suggestion}; see node.toml")
    if custom_keys:
        return f"left to your own apps: {', '.join(custom_keys)}"
    return "no unknown key in node.toml"


def check_unique_partitions(nodes: Sequence[NodeSettings]) -> str:
    """Check that every partition id has exactly one node; return a status line for display."""
    ids = [node.node_config.get("partition-id") for node in nodes]
    numbers = {node.node_config.get("num-partitions") for node in nodes}
    if numbers != {len(nodes)} or sorted(map(str, ids)) != sorted(map(str, range(len(nodes)))):
        raise ValueError(
            f"{len(nodes)} nodes need the partition-ids 0 to {len(nodes) - 1} once each and"
            f" num-partitions = {len(nodes)}, got {ids} of {sorted(map(str, numbers))}"
        )
    return f"0 to {len(nodes) - 1}, once each"


def check_certificate_host(folder: Path, node: NodeSettings) -> str:
    """Check that the server certificate in `folder` covers the host to which a node connects.

    Returns:
        A status line for the report of `fedlocal-deploy doctor`.
    """
    host, _ = split_address(node.superlink)
    hosts = certificates.list_hosts(folders.load_certificate(folder / folders.SERVER_CERT))
    if host not in hosts:
        raise ValueError(
            f"the SuperLink's certificate is for {', '.join(hosts)}, not for {host};"
            f" `fedlocal-deploy renew DIR --host {host}` creates a certificate for this host"
        )
    return f"{host} is in the certificate"


def check_local_data(
    config: Mapping[str, ConfigValue], has_pinned_preprocessing: bool = False
) -> str:
    """Check that the site's local data can be read, and return a summary of them.

    Args:
        config: The node's configuration, whose entry `data` is the path of the data.
        has_pinned_preprocessing: Whether the site prescribes a table preprocessing file
            (`allow.preparation`), which rules out data that come from a Python function.
    """
    if "data" not in config:
        return (
            "no local data in node.toml; dataset=on_nodes needs `data` there, or supernode --data"
        )
    # This imports torch.
    from fedlocal.flower.deploy.data_trial import summarize_site_data

    classes, columns = (str(config.get(key, "")) or None for key in ("classes", "columns"))
    return summarize_site_data(str(config["data"]), classes, columns, has_pinned_preprocessing)


def check_state_folder(config: Mapping[str, ConfigValue]) -> str:
    """Check that the node's `state` folder can be written or created; return a status line."""
    path = Path(str(config["state"]))
    existing = next(parent for parent in (path, *path.parents) if parent.exists())
    if (existing != path and not existing.is_dir()) or not os.access(existing, os.W_OK):
        raise ValueError(f"{path}: {existing} cannot be written by this user")
    return f"{path} can be written"


def _check_certificate_dates(
    certificate: certificates.x509.Certificate, path: Path, remedy: str
) -> str:
    """Return a certificate's expiry date; raise ValueError unless it is currently valid.

    The error message names the certificate's file, `path`, and suggests `remedy`.
    """
    begin = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    if not begin <= datetime.now(UTC) <= end:
        raise ValueError(
            f"{path} is valid from {begin:%Y-%m-%d} to {end:%Y-%m-%d}, and today is"
            f" {datetime.now(UTC):%Y-%m-%d}; {remedy}, if this clock is right"
        )
    return f"{end:%Y-%m-%d}"
