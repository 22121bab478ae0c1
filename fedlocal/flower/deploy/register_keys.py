"""Registration of the nodes' public keys at a SuperLink that is starting.

A program, `python -P register_keys.py HOST PORT PATH/flwr CONNECTION KEY.pub...`: it runs the
command `flwr supernode register` once per key in one process, since its imports dominate.
"""

import io
import os
import runpy
import socket
import sys
import time
from contextlib import chdir, redirect_stderr, redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory

# Time limit for the SuperLink to listen; its start is slow on a small, busy machine.
PATIENCE_SECONDS = 120.0


def main() -> None:
    """Register the nodes' public key files from the command line with the SuperLink.

    Keys that are already registered are accepted. On any other failure, the process prints Flower's
    output and exits with code 1.
    """
    host, port, flwr, connection, *keys = sys.argv[1:]
    _await_superlink(host, int(port))
    for key in keys:
        failed, answer = _run_in_process(flwr, "supernode", "register", key, connection)
        if not failed:
            print(f"node {Path(key).stem}: registered", flush=True)
        elif "already in use" in answer:
            print(f"node {Path(key).stem}: known", flush=True)
        else:
            sys.exit(f"node {Path(key).stem}: its key {key} was not registered:\n{answer}")


def _await_superlink(host: str, port: int) -> None:
    """Wait until the SuperLink accepts connections.

    Give up silently after `PATIENCE_SECONDS`, or when the parent process exits.
    """
    parent = os.getppid()
    end = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < end and os.getppid() == parent:
        try:
            socket.create_connection((host, port)).close()
            return
        except OSError:
            time.sleep(0.1)


def _run_in_process(program: str, *arguments: str) -> tuple[bool, str]:
    """Run a command-line program in this process; return whether it failed, and its output."""
    sys.argv = [program, *arguments]
    output = io.StringIO()
    code = None
    # Flower mistakes the connection's name for an app if a project of that name is in the folder.
    with (
        TemporaryDirectory() as empty_folder,
        chdir(empty_folder),
        redirect_stdout(output),
        redirect_stderr(output),
    ):
        try:
            runpy.run_path(program, run_name="__main__")
        except SystemExit as end:
            code = end.code
    return bool(code), output.getvalue()


if __name__ == "__main__":
    main()
