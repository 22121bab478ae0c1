"""Start `fork_server.py`, and run scripts in its forks."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.paths import ROOT

# After Python has ended, Triton reports the objects that the server froze.
LEAK_REPORT = "nanobind: leaked"


@contextmanager
def serve_scripts(
    env: dict[str, str], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[..., tuple[int, str, str]]]:
    """Yield a function that runs a script, and returns its exit code, stdout and stderr."""
    if sys.platform != "linux":
        pytest.skip("a fork after the import of torch is safe only on Linux")

    def run(argv: list[str], folder: Path, variables: dict[str, str]) -> tuple[int, str, str]:
        logs = tmp_path_factory.mktemp("command")
        print(json.dumps([argv, str(folder), str(logs), variables]), file=server.stdin, flush=True)
        code = int(server.stdout.readline())
        out, err = ((logs / name).read_text(encoding="utf-8") for name in ("out", "err"))
        return code, out, err.partition(LEAK_REPORT)[0]

    command, pipe = [sys.executable, "-P", ROOT / "tests/support/fork_server.py"], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=env, text=True) as server:
        yield run
        # Forks of the test process may keep its stdin open.
        server.kill()
