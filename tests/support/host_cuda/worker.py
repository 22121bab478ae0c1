"""Call functions in one process with the mock driver, so that tests share its start-up."""

import gc
import os
import subprocess
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

import torch

TIMEOUT_SECONDS = 900


class Worker:
    """A process that starts at the first call, and again after a failed call."""

    def __init__(self, environment: dict[str, str], folder: Path) -> None:
        self._environment = environment
        self._folder = folder
        self._process: subprocess.Popen | None = None

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Return the result of a module-level function, which must contain no tensor."""
        if self._process is None:
            self._start()
        try:
            self._connection.send((function, args))
            return self._receive_result()
        except BaseException:
            # A failure may leave a capture open, or a reply unread.
            self.close()
            raise

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._connection.close()
            self._process = None

    def _start(self) -> None:
        self._connection, remote = Pipe()
        with remote:
            self._process = subprocess.Popen(
                [sys.executable, "-X", "faulthandler", "-m", __name__, str(remote.fileno())],
                cwd=self._folder,
                env=os.environ | self._environment,
                pass_fds=[remote.fileno()],
            )

    def _receive_result(self) -> Any:
        if not self._connection.poll(TIMEOUT_SECONDS):
            raise TimeoutError(f"the worker did not answer within {TIMEOUT_SECONDS} seconds")
        try:
            result, error = self._connection.recv()
        except EOFError, ConnectionError:
            raise RuntimeError(f"the worker exited with code {self._process.wait()}") from None
        if error:
            raise RuntimeError(f"the call failed in the worker:\n{error}")
        return result


def serve_calls(connection: Connection) -> None:
    while True:
        function, args = connection.recv()
        torch.manual_seed(0)
        try:
            connection.send((function(*args), ""))
        except Exception:
            connection.send((None, traceback.format_exc()))


if __name__ == "__main__":
    # The same settings as in tests/conftest.py, for speed.
    gc.set_threshold(50_000, 20, 20)
    gc.freeze()
    serve_calls(Connection(int(sys.argv[1])))
