"""A node retries while its SuperLink is down, and gives up when either end refuses the other."""

import socket
import ssl
import subprocess
import sys
from contextlib import contextmanager
from socketserver import BaseRequestHandler, TCPServer
from threading import Thread

import httpx
import pytest
from flwr.supernode import fleet_http_connection

from fedlocal.flower.deploy.flower_patches import patch_connection_retries
from tests.support.deploy.commands import findings, set_node


@contextmanager
def forward(answer=b""):
    """Yield the port of a forwarder that sends these bytes and closes each connection."""

    class Handler(BaseRequestHandler):
        def handle(self):
            self.request.recv(1 << 16)
            self.request.sendall(answer)

    with TCPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


@pytest.fixture
def is_retried(monkeypatch):
    name = "make_simple_http_retry_invoker"
    monkeypatch.setattr(fleet_http_connection, name, getattr(fleet_http_connection, name))
    patch_connection_retries()

    def connect(port, **options):
        pauses = []
        invoker = fleet_http_connection.make_simple_http_retry_invoker()
        invoker.max_tries = 2
        invoker.wait_function = pauses.append
        options |= {"verify": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "trust_env": False}
        with pytest.raises(httpx.TransportError):
            invoker.invoke(httpx.get, f"https://127.0.0.1:{port}", **options)
        return bool(pauses)

    return connect


def test_a_closed_connection_is_an_outage(is_retried, deployment):
    with forward() as port:
        assert is_retried(port)
        set_node(deployment / "nodes/0", superlink=f"127.0.0.1:{port}")
        assert "if it is a port forwarder" in findings(deployment / "nodes/0")["SuperLink"].text


def test_a_silent_forwarder_is_an_outage(is_retried):
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert is_retried(server.getsockname()[1], timeout=0.05)


@pytest.mark.parametrize("status", [403, 407, 502, 503])
def test_only_server_errors_of_a_proxy_are_outages(is_retried, status):
    with forward(b"HTTP/1.1 %d No\r\n\r\n" % status) as port:
        assert is_retried(port, proxy=f"http://127.0.0.1:{port}") == (status >= 500)


def test_a_refused_certificate_or_a_lack_of_tls_is_final(is_retried, deployment, superlink_like):
    with superlink_like(deployment / "superlink") as port:
        assert not is_retried(port)
    with forward(b"HTTP/1.1 400 Bad Request\r\n\r\n") as port:
        assert not is_retried(port)


@pytest.mark.integration
def test_a_supernode_retries_behind_a_forwarder(deployment):
    command = [sys.executable, "-m", "fedlocal.flower.deploy.command", "supernode", "nodes/0"]
    with socket.create_server(("127.0.0.1", 0)) as forwarder:
        forwarder.settimeout(120)
        set_node(deployment / "nodes/0", superlink=f"127.0.0.1:{forwarder.getsockname()[1]}")
        with subprocess.Popen(command, cwd=deployment) as node:
            try:
                for _ in range(2):
                    with forwarder.accept()[0] as connection:
                        connection.recv(1 << 16)
                assert node.poll() is None
            finally:
                node.terminate()
