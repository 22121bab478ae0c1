"""An HTTP proxy with a password and one destination: `python http_proxy.py HOST PORT TO PORT`."""

import socket
import sys
from base64 import b64encode
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from select import select

LOGIN = "site:secret"


def build_proxy(address: tuple[str, int], destination: tuple[str, int]) -> ThreadingHTTPServer:
    class Tunnel(BaseHTTPRequestHandler):
        def do_CONNECT(self) -> None:
            if self.headers["proxy-authorization"] != f"Basic {b64encode(LOGIN.encode()).decode()}":
                return self.send_error(407)
            with suppress(OSError), socket.create_connection(destination) as server:
                self.send_response(200)
                self.end_headers()
                peers = {server: self.connection, self.connection: server}
                while data := (source := select([*peers], [], [])[0][0]).recv(1 << 16):
                    peers[source].sendall(data)

    return ThreadingHTTPServer(address, Tunnel)


if __name__ == "__main__":
    build_proxy((sys.argv[1], int(sys.argv[2])), (sys.argv[3], int(sys.argv[4]))).serve_forever()
