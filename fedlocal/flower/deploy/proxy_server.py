"""A proxy in front of flower-superlink that exposes only the calls that SuperNodes need.

Flower serves three interfaces on one port, and only that of the SuperNodes authenticates its
callers. A caller that reaches the other two can add nodes and start runs, and so run code on every
machine. So Flower listens on loopback only, and the proxy, a separate server, forwards the
permitted calls to Flower. Without the proxy no other machine can connect. At /about the proxy also
reports this machine's software versions and time, which `fedlocal-deploy doctor` compares.

Usage: `python -P proxy_server.py HOST:PORT open|closed FLAGS...`. The proxy listens at HOST:PORT,
and forwards to the flower-superlink that was started with FLAGS. It ends when its input is closed,
which happens however its parent ends.
"""

import argparse
import asyncio
import json
import os
import re
import socket
import ssl
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, MutableMapping
from contextlib import suppress
from ipaddress import ip_address
from math import inf
from pathlib import Path
from typing import Any

import httpx
import uvicorn

from fedlocal.flower.deploy.certificates import ssh_to_pem
from fedlocal.flower.deploy.folders import list_public_key_files
from fedlocal.flower.host.message_memory import start_garbage_collector_thread
from fedlocal.flower.host.software import ABOUT_PATH, get_software_versions

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Scope]]
Send = Callable[[Scope], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]

_LOOPBACK = "127.0.0.1"

# A SuperLink refuses nodes until their keys are registered, and after it was killed for a minute.
# A refused node ends. So for this long the proxy answers "unavailable", and the node retries.
STARTING_SECONDS = 75.0
_ACTIVATE_PATH = b"/v1/fleet/activate-node"
_REFUSED_STATUS = 412
# A request for activation has a key of some 200 bytes. A longer one is not read into memory.
_ACTIVATION_BYTES = 4096
# A node also exits at an internal error of the SuperLink, such as a locked database. Up to this
# many consecutive errors of one kind of request are answered with "unavailable".
MAX_ERRORS = 50
# uvicorn counts a connection as idle once the answer is in its buffer. It closes an idle connection
# after this time, and with TLS discards what a slow link has not taken 30 s later.
_KEEP_ALIVE_SECONDS = 300

# Hop-by-hop headers, and claims about the caller, which Flower's server trusts when they
# come from loopback.
_DROPPED_HEADERS = (
    b"connection",
    b"expect",
    b"forwarded",
    b"keep-alive",
    b"proxy-authenticate",
    b"proxy-authorization",
    b"te",
    b"trailer",
    b"transfer-encoding",
    b"upgrade",
    b"x-forwarded-for",
    b"x-forwarded-proto",
)

# A key that is still refused after this time is in use by another running node.
_WAIT_SECONDS = 65.0
# A node retries within 20 s, so a refusal after this time concerns a new start.
_FORGET_SECONDS = _WAIT_SECONDS + 30.0

# Matches the raw path: no %, dot or extra slash, which the upstream server might reinterpret.
NODE_API_PATH = re.compile(rb"/v1/fleet/[a-z-]+")
# Flower's command line displays this text.
_REFUSAL = {
    "detail": "Only the SuperLink's own machine may do this. Run it there, or connect through"
    " ssh -L (docs/deploy/deployment.md)."
}


def main() -> None:
    """Wait for the local SuperLink to start, then serve the reverse proxy in front of it."""
    address, state, *flags = sys.argv[1:]
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    start_garbage_collector_thread(reuse=True)
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--port", type=int, required=True)
    for name in ("--database", "--ssl-certfile", "--ssl-keyfile", "--ssl-ca-certfile"):
        parser.add_argument(name)
    server, _ = parser.parse_known_args(flags)
    url = f"http{'s' if server.ssl_certfile else ''}://{_LOOPBACK}:{server.port}"
    host, _, port = address.rpartition(":")
    while not _is_listening(server.port):
        time.sleep(0.05)
    folder = Path(server.database or "").parent
    ca = server.ssl_ca_certfile
    upstream_client = httpx.AsyncClient(
        base_url=url,
        verify=ssl.create_default_context(cafile=ca) if ca else True,
        # An answer may take as long as a run.
        timeout=httpx.Timeout(None, connect=10.0),
        # Less than the 5 s after which uvicorn closes an idle connection.
        limits=httpx.Limits(keepalive_expiry=2.0),
        trust_env=False,
    )
    app = create_forwarding_app(upstream_client, folder)
    uvicorn.run(
        restrict_remote_api_access(app, allow_remote_control=state == "open"),
        host=host.strip("[]"),
        port=int(port),
        ssl_certfile=server.ssl_certfile,
        ssl_keyfile=server.ssl_keyfile,
        # The proxy sees addresses as the socket has them, not as headers claim.
        proxy_headers=False,
        lifespan="off",
        timeout_keep_alive=_KEEP_ALIVE_SECONDS,
        # The SuperLink logs every request.
        log_level="warning",
    )


def _exit_with_parent() -> None:
    """Block until the parent process closes stdin, then exit this process."""
    sys.stdin.read()
    os._exit(0)


def _is_listening(port: int) -> bool:
    """Return whether a TCP connection to this port on 127.0.0.1 succeeds."""
    try:
        socket.create_connection((_LOOPBACK, port)).close()
    except OSError:
        return False
    return True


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


def create_forwarding_app(
    upstream_client: httpx.AsyncClient, superlink_folder: Path = Path()
) -> App:
    """Return an ASGI app that forwards HTTP requests to the SuperLink, and closes WebSockets.

    Temporary failures are answered with status 503, so that a node retries instead of exiting.

    `superlink_folder` holds the admitted nodes' public keys, which identify a restarted node.
    """
    started = time.monotonic()
    errors = Counter[bytes]()
    reconnections = _ReconnectionTracker(superlink_folder)

    async def activate(request: httpx.Request) -> httpx.Response:
        """Forward a node's activation; answer 503 instead of a refusal if it should retry."""
        body = await request.aread()
        now = time.monotonic()
        is_starting = now - started < STARTING_SECONDS
        if not is_starting and reconnections.must_wait(body, now):
            return httpx.Response(503, stream=httpx.ByteStream(b""))
        response = await upstream_client.send(request, stream=True)
        if (is_refused := response.status_code == _REFUSED_STATUS) or response.is_success:
            reconnections.record_answer(body, is_refused, now)
        if is_refused and (is_starting or reconnections.must_wait(body, now)):
            response.status_code = 503
        return response

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await send({"type": "websocket.close", "code": 1008})
            return
        path = scope["raw_path"]
        request = _build_upstream_request(upstream_client, scope, receive)
        try:
            if _is_small_node_login_request(scope):
                response = await activate(request)
            else:
                response = await upstream_client.send(request, stream=True)
        except httpx.TransportError:
            await send({"type": "http.response.start", "status": 503, "headers": []})
            await send({"type": "http.response.body"})
            return
        if response.status_code == 500 and path.startswith(b"/v1/fleet/"):
            errors[path] += 1
        else:
            del errors[path]
        if 0 < errors[path] <= MAX_ERRORS:
            response.status_code = 503
        try:
            response_task = asyncio.create_task(_stream_response(response, send))
            disconnect_task = asyncio.create_task(_wait_for_disconnect(receive))
            await asyncio.wait(
                (response_task, disconnect_task), return_when=asyncio.FIRST_COMPLETED
            )
            disconnect_task.cancel()
            if response_task.done():
                response_task.result()
            response_task.cancel()
        finally:
            await response.aclose()

    return app


def _is_small_node_login_request(scope: Scope) -> bool:
    """Return whether a request is the "activate-node" call with which a SuperNode logs in.

    A call whose body is chunked, or too large to read into memory, does not count.
    """
    headers = dict(scope["headers"])
    is_short = int(headers.get(b"content-length", 0)) <= _ACTIVATION_BYTES
    return scope["raw_path"] == _ACTIVATE_PATH and is_short and b"transfer-encoding" not in headers


def _build_upstream_request(
    upstream_client: httpx.AsyncClient, scope: Scope, receive: Receive
) -> httpx.Request:
    """Convert an incoming ASGI request into a streaming request to the SuperLink."""
    headers = _filter_headers(scope["headers"])
    if scope["client"]:
        # For the SuperLink's log.
        headers.append((b"x-forwarded-for", scope["client"][0].encode()))
    incoming = dict(scope["headers"])
    has_body = b"transfer-encoding" in incoming or incoming.get(b"content-length", b"0") != b"0"
    target = scope["raw_path"]
    if scope["query_string"]:
        target += b"?" + scope["query_string"]
    url = upstream_client.base_url.copy_with(raw_path=target)
    return upstream_client.build_request(
        scope["method"],
        url,
        headers=headers,
        content=_stream_request_body(receive) if has_body else None,
    )


def _filter_headers(headers: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Drop the hop-by-hop headers, and those like X-Forwarded-For that a caller could forge."""
    return [(name, value) for name, value in headers if name.lower() not in _DROPPED_HEADERS]


async def _stream_request_body(receive: Receive) -> AsyncIterator[bytes]:
    """Yield the chunks of an ASGI request's body."""
    more = True
    while more:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise httpx.ReadError("the caller has abandoned its request")
        more = message.get("more_body", False)
        yield message.get("body", b"")


async def _stream_response(response: httpx.Response, send: Send) -> None:
    """Stream the upstream response to the caller."""
    headers = _filter_headers(response.headers.raw)
    await send({"type": "http.response.start", "status": response.status_code, "headers": headers})
    async for part in _read_response_parts(response):
        await send({"type": "http.response.body", "body": part, "more_body": True})
    await send({"type": "http.response.body"})


async def _read_response_parts(response: httpx.Response) -> AsyncIterator[bytes]:
    """Yield a stream, such as a run's log, without delay; read any other body completely first.

    The SuperLink would close its connection before a slow caller has taken a large body.
    """
    if "content-length" in response.headers:
        # TLS delivers 16 kB at a time.
        parts = deque([part async for part in response.aiter_raw(1 << 20)])
        while parts:
            yield parts.popleft()
    else:
        async for part in response.aiter_raw():
            yield part


async def _wait_for_disconnect(receive: Receive) -> None:
    """Wait until the caller disconnects; a streamed log would otherwise be sent forever."""
    while (await receive())["type"] != "http.disconnect":
        pass


class _ReconnectionTracker:
    """Tracks the restarted nodes that must wait for their previous connection to expire.

    Flower counts a killed node as connected for up to a minute. Meanwhile it refuses the restarted
    node with the same error as an unknown key, and a refused node exits. An admitted node is
    therefore told to retry until its old connection has expired for some seconds. If it came back
    sooner, a run might not notice its absence, and would keep waiting for the reply of the killed
    node.
    """

    def __init__(self, superlink: Path) -> None:
        """Take the admitted keys from the SuperLink's folder, where they may change at any time."""
        self._superlink = superlink
        self._first_refusals: dict[bytes, float] = {}

    def must_wait(self, request: bytes, now: float) -> bool:
        """Return whether an activation request's node must wait for its old connection to end."""
        refusals = self._first_refusals.items()
        return any(key in request and now - first < _WAIT_SECONDS for key, first in refusals)

    def record_answer(self, request: bytes, is_refused: bool, now: float) -> None:
        """Record the SuperLink's answer to a request for activation."""
        if (key := self._find_admitted_key(request)) is None:
            return
        if not is_refused:
            self._first_refusals.pop(key, None)
        elif now - self._first_refusals.get(key, -inf) > _FORGET_SECONDS:
            self._first_refusals[key] = now

    def _find_admitted_key(self, request: bytes) -> bytes | None:
        """Return the admitted public key that an activation request contains, if any."""
        for file in list_public_key_files(self._superlink):
            with suppress(OSError, ValueError):
                if (key := ssh_to_pem(file.read_bytes())) in request:
                    return key
        return None


if __name__ == "__main__":
    main()
