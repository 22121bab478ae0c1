"""Check a deployment's files, and the connection to its SuperLink.

Each check returns a line for the report of `fedlocal-deploy doctor`, or raises an error with a fix.
"""

import json
import os
import socket
import ssl
import stat
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

from fedlocal.flower.deploy import certificates, folders
from fedlocal.flower.deploy.folders import CA_CERT
from fedlocal.flower.deploy.machine_settings import (
    KEYS,
    ConfigValue,
    NodeSettings,
    format_address,
    require_file,
    split_address,
)
from fedlocal.flower.host.software import ABOUT_PATH, get_software_versions
from fedlocal.flower.protocol.roster import derive_public_key
from fedlocal.utils.checks import did_you_mean

# Flower refuses a signature of a node whose clock is 5 s ahead of the SuperLink's, or 305 s behind.
AHEAD_SECONDS = 4.0
BEHIND_SECONDS = 300.0
# Flower's programs reach these addresses without an HTTP proxy (`isolation.build_no_proxy_env`).
_UNPROXIED_HOSTS = ("127.0.0.1", "::1")
_PROXY_ADVICE = "correct HTTPS_PROXY, or add the SuperLink's host to NO_PROXY"
# Errors of a connection that the other end has closed without an answer.
CLOSED_CONNECTION = (
    ssl.SSLEOFError,
    ssl.SSLZeroReturnError,
    ssl.SSLSyscallError,
    ConnectionResetError,
)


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
    """Check that the server's certificate is valid, signed by the authority, and fits its key."""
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
    """Check that the SuperLink's folder has public keys of nodes, all ECDSA and distinct."""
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
    """Check the node config for misspelled keys; list other unknown ones, which apps may read."""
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
    """Check that the server certificate in `folder` covers the host to which a node connects."""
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

    A site with a pinned preprocessing file (`allow.preparation`) cannot load them by a function.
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


class SuperLinkInfo(NamedTuple):
    """The versions and the time that a SuperLink reports at /about.

    Attributes:
        software: Version by package name.
        time: The SuperLink's clock, in seconds since 1970.
    """

    software: dict[str, str]
    time: float


def query_superlink(host: str, port: int, ca: Path | None, timeout: float = 5.0) -> SuperLinkInfo:
    """Ask a running SuperLink for its software versions and its current time.

    The request goes through the same HTTP proxy, if any, that a node would use.

    `ca` is the CA certificate with which to verify the SuperLink; None for no TLS. `timeout` limits
    each network operation, in seconds.

    Raises:
        OSError: No answer, or ssl.SSLError: a certificate of another authority.
        ValueError: Another program answers.
    """
    # A node uses httpx too, so both read the proxy variables in the same way.
    import httpx

    url = f"{'https' if ca else 'http'}://{format_address(host, port)}{ABOUT_PATH}"
    verify = ca is not None and ssl.create_default_context(cafile=str(ca))
    try:
        client = httpx.Client(
            verify=verify, timeout=timeout, trust_env=host not in _UNPROXIED_HOSTS
        )
    except (ImportError, ValueError, httpx.InvalidURL) as error:
        # The error may quote the proxy's password.
        raise OSError(f"a proxy variable has an unsupported URL; {_PROXY_ADVICE}") from error
    try:
        with client, client.stream("GET", url) as answer:
            content = json.loads(next(answer.iter_bytes(100_000), b""))
        return SuperLinkInfo(dict(content["software"]), float(content["time"]))
    except httpx.ProxyError as error:
        raise OSError(
            f"the HTTP proxy answers '{error}' for {format_address(host, port)}; check that the"
            f" SuperLink runs and that the proxy allows its port, {_PROXY_ADVICE}"
        ) from error
    except (httpx.TimeoutException, httpx.NetworkError) as error:
        raise unwrap_os_error(error) from None
    except (httpx.HTTPError, httpx.InvalidURL, ValueError, KeyError, TypeError) as error:
        raise ValueError(
            f"the program at port {port} of {host} is not a SuperLink that fedlocal-deploy started"
        ) from error


def unwrap_os_error(error: BaseException) -> OSError:
    """Return the socket or TLS error that httpx has wrapped."""
    if isinstance(error, OSError):
        return error
    return unwrap_os_error(error.__context__) if error.__context__ else OSError(str(error))


def check_port_usable_by_superlink(listen_port: int, ca: Path | None) -> str:
    """Check that a local port is either free or used by this deployment's SuperLink.

    `ca` is the CA certificate with which to verify the SuperLink; None for no TLS.
    """
    try:
        with socket.create_server(("127.0.0.1", listen_port)):
            return f"{listen_port} is free; the SuperLink is not running"
    except OSError:
        pass
    try:
        query_superlink("127.0.0.1", listen_port, ca)
    except (OSError, ValueError) as error:
        raise ValueError(
            f"{listen_port} is taken by another program ({error}); stop it, or choose another port"
            " with --port and in every node.toml"
        ) from error
    return f"{listen_port}, where the SuperLink is running"


def check_reachable(superlink_address: str, is_encrypted: bool = True) -> str:
    """Check that a TCP connection to the SuperLink at HOST:PORT can be opened.

    If an HTTP proxy applies, only the proxy is tested. `is_encrypted` selects between the proxy
    settings for HTTPS and HTTP.
    """
    host, port_number = split_address(superlink_address)
    proxy = getproxies().get("https" if is_encrypted else "http") or getproxies().get("all")
    if proxy and host not in _UNPROXIED_HOSTS and not proxy_bypass(superlink_address):
        return f"the HTTP proxy {_check_proxy_reachable(proxy)}, for {superlink_address}"
    try:
        with socket.create_connection((host, port_number), timeout=5):
            return superlink_address
    except socket.gaierror as error:
        raise ValueError(
            f"there is no host {host} ({error}); a typing error in node.toml?"
        ) from error
    except TimeoutError as error:
        raise ValueError(
            f"no answer from {superlink_address} for 5 s; does a firewall block port {port_number}?"
        ) from error
    except OSError as error:
        raise ValueError(
            f"nothing listens at {superlink_address} ({error}); is the SuperLink started, on this"
            " port?"
        ) from error


def _check_proxy_reachable(proxy: str) -> str:
    """Connect to the HTTP proxy at this URL; return its HOST:PORT, without user and password."""
    try:
        url = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        host = url.hostname or ""
        port_number = url.port or (443 if url.scheme == "https" else 80)
        with socket.create_connection((host, port_number), timeout=5):
            return format_address(host, port_number)
    except (OSError, ValueError) as error:
        reason = error if isinstance(error, OSError) else "invalid URL"
        raise ValueError(f"the HTTP proxy cannot be reached ({reason}); {_PROXY_ADVICE}") from error


def fetch_superlink_info(superlink_address: str, ca: Path | None) -> SuperLinkInfo:
    """Fetch the software versions and the current time of the SuperLink at HOST:PORT.

    `ca` is the CA certificate with which to verify the SuperLink; None for no TLS. TLS failures are
    raised as a ValueError that names the likely cause.
    """
    host, port_number = split_address(superlink_address)
    try:
        return query_superlink(host, port_number, None if ca is None else require_file(ca))
    except ssl.SSLCertVerificationError as error:
        raise ValueError(
            f"{superlink_address} has no certificate for this name from {CA_CERT} next to node.toml"
            f" ({error.verify_message}); the folder may be another deployment's, the host name may"
            " not have been given to init, or the certificate may have expired"
        ) from error
    except CLOSED_CONNECTION as error:
        raise ValueError(
            f"{superlink_address} closes the connection without an answer; if it is a port"
            " forwarder, is the SuperLink behind it started?"
        ) from error
    except ssl.SSLError as error:
        raise ValueError(
            f"{superlink_address} does not encrypt ({error.reason}); was it started with"
            " --insecure?"
        ) from error


def check_same_software(info: SuperLinkInfo) -> str:
    """Check that this machine and the SuperLink have the same Python and package versions."""
    local = get_software_versions()
    differences = [
        f"{name} {local[name]} here and {info.software.get(name)} there"
        for name in local
        if _normalize_version(name, local[name])
        != _normalize_version(name, info.software.get(name, ""))
    ]
    if differences:
        raise ValueError(
            f"{'; '.join(differences)}; install the same versions on both machines, and restart"
            " their services"
        )
    return ", ".join(f"{name} {version}" for name, version in local.items())


def check_clock_skew(info: SuperLinkInfo) -> str:
    """Check that this machine's clock is so close to the SuperLink's that Flower accepts it."""
    ahead = time.time() - info.time
    text = f"{abs(ahead):.1f} s {'ahead of' if ahead > 0 else 'behind'} the SuperLink's"
    if not -BEHIND_SECONDS < ahead < AHEAD_SECONDS:
        raise ValueError(f"this clock is {text}; set it (timedatectl set-ntp true)")
    return text


def _normalize_version(name: str, version: str) -> str:
    """Strip the part of a software version that may differ between machines.

    That is the patch level if `name` is "python", and otherwise a build suffix such as "+cpu".
    """
    if name == "python":
        return ".".join(version.split(".")[:2])
    return version.partition("+")[0]
