"""A proxy in front of flower-superlink that exposes only the calls that SuperNodes need.

Flower serves three interfaces on one port, and only that of the SuperNodes authenticates its
callers. A caller that reaches the other two can add nodes and start runs, and so run code on every
machine. So Flower listens on loopback only, and the proxy, a separate server, forwards the
permitted calls to Flower. Without the proxy no other machine can connect. At /about the proxy also
reports this machine's software versions and time, which `fedlocal-deploy doctor` compares.

This file is run by its path, because importing the package would load torch into the server.
"""

import json
import platform
import re
import time
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from importlib.metadata import PackageNotFoundError, version
from ipaddress import ip_address
from typing import Any

from fedlocal.utils.source_code import __version__

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Scope]]
Send = Callable[[Scope], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]

# Matches the raw path: no %, dot or extra slash, which the upstream server might reinterpret.
NODE_API_PATH = re.compile(rb"/v1/fleet/[a-z-]+")
ABOUT_PATH = "/about"
_COMPARED_PACKAGES = ("fedlocal", "flwr", "torch")
# Flower's command line displays this text.
_REFUSAL = {
    "detail": "Only the SuperLink's own machine may do this. Run it there, or connect through"
    " ssh -L (docs/deploy/deployment.md)."
}


def get_software_versions() -> dict[str, str]:
    """Return this machine's versions of Python, fedlocal, Flower and torch, by name."""
    return {"python": platform.python_version()} | {
        name: _get_version(name) for name in _COMPARED_PACKAGES
    }


def restrict_remote_api_access(app: App, allow_remote_control: bool) -> App:
    """Wrap an ASGI app so that other machines can call only the API that SuperNodes need.

    Loopback connections may call everything, and so may all machines if `allow_remote_control` is
    set. The wrapper itself answers /about with this machine's software versions and time.
    """

    async def gated(scope: Scope, receive: Receive, send: Send) -> None:
        path = scope.get("path", "")
        if scope["type"] == "http" and path == ABOUT_PATH:
            about = {"software": get_software_versions(), "time": time.time()}
            await _send_json(send, 200, about)
        elif scope["type"] == "lifespan" or allow_remote_control or _is_local_connection(scope):
            await app(scope, receive, send)
        elif scope["type"] == "http" and NODE_API_PATH.fullmatch(scope["raw_path"]):
            await app(scope, receive, send)
        elif scope["type"] == "http":
            await _send_json(send, 403, _REFUSAL)
        else:
            await send({"type": "websocket.close", "code": 1008})

    return gated


def _is_local_connection(scope: Scope) -> bool:
    """Return whether the connection came from this machine over loopback."""
    client = scope.get("client")
    server = scope.get("server")
    if not client or not server or client[0] != server[0]:
        return False
    # A port forwarder may give its callers the server's own address, but not loopback's.
    return ip_address(client[0]).is_loopback


async def _send_json(send: Send, status: int, content: Mapping[str, object]) -> None:
    body = json.dumps(content).encode()
    headers = [
        (b"content-type", b"application/json"),
        (b"content-length", str(len(body)).encode()),
    ]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def _get_version(package: str) -> str:
    """Return a package's installed version, or the text "not installed"."""
    try:
        return __version__ if package == "fedlocal" else version(package)
    except PackageNotFoundError:
        return "not installed"
