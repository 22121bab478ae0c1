"""Check the connection; each check returns a description or raises an error with a fix."""

import json
import socket
import ssl
import time
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

from fedlocal.flower.deploy.folders import CA_CERT
from fedlocal.flower.deploy.machine_settings import format_address, require_file, split_address
from fedlocal.flower.deploy.proxy import ABOUT_PATH, get_software_versions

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

    Args:
        host: The SuperLink's host name or IP address.
        port: The SuperLink's port.
        ca: The CA certificate with which to verify the SuperLink; None for no TLS.
        timeout: Seconds allowed for each network operation, such as connecting or reading.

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

    Returns:
        A line that says which of the two is the case.

    Raises:
        ValueError: Another program uses the port.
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

    Returns:
        A description of the address that was reached.

    Raises:
        ValueError: The connection failed; the message suggests a fix.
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
    """Open and close a test connection to the HTTP proxy at this URL.

    Returns:
        The proxy's HOST:PORT, without the user name and the password.

    Raises:
        ValueError: The URL is invalid, or the proxy cannot be reached.
    """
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
    """Check that this machine and the SuperLink have the same Python and package versions.

    Return a line with the versions if they match, and raise ValueError otherwise.
    """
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
    """Check that this machine's clock is close to the SuperLink's; return the offset as text.

    Raises:
        ValueError: The offset is so large that Flower may reject the node's signed requests.
    """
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
