"""Run commands as a user does, without the imports and patches of the test process."""

import json
import os
import shlex
import subprocess
import sys
import sysconfig

import pytest

from tests.support.host_cuda.build import build_driver
from tests.support.paths import ROOT


@pytest.fixture(scope="session")
def fork_server(request, tmp_path_factory):
    """The parent of the commands; the parameter "mock_driver" gives them the device `cuda`."""
    if sys.platform != "linux":
        pytest.skip("a fork after the import of torch is safe only on Linux")
    env = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    # The inherited path has the tests' sitecustomize.
    env["PYTHONPATH"] = str(ROOT)
    if getattr(request, "param", None) == "mock_driver":
        env |= build_driver(tmp_path_factory.mktemp("driver"))
    command, pipe = [sys.executable, "-P", ROOT / "tests/support/fork_server.py"], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=env, text=True) as server:
        yield server
        # Forks of the test process may keep its stdin open.
        server.kill()


@pytest.fixture
def run_as_user(fork_server, tmp_path, tmp_path_factory):
    """A function that runs `python FILE` or a command in `tmp_path`, and returns its output."""

    def run(line, code=0, offline=True):
        name, *words = shlex.split(line.replace("\\\n", " "), comments=True)
        argv = words if name == "python" else [f"{sysconfig.get_path('scripts')}/{name}", *words]
        logs = tmp_path_factory.mktemp("command")
        request = [argv, str(tmp_path), str(logs), {"HF_HUB_OFFLINE": "1"} if offline else {}]
        print(json.dumps(request), file=fork_server.stdin, flush=True)
        found = int(fork_server.stdout.readline())
        out, err = ((logs / name).read_text(encoding="utf-8") for name in ("out", "err"))
        assert found == code, f"{line}\n{out}\n{err}"
        return subprocess.CompletedProcess(argv, found, out, err)

    return run
