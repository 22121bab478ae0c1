"""Run commands as a user does, without the imports and patches of the test process."""

import os
import shlex
import subprocess
import sysconfig

import pytest

from tests.support.host_cuda.build import build_driver
from tests.support.paths import ROOT
from tests.support.script_server import serve_scripts


@pytest.fixture(scope="session")
def fork_server(request, tmp_path_factory):
    """The parent of the commands; the parameter "mock_driver" gives them the device `cuda`."""
    env = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    # The inherited path has the tests' sitecustomize.
    env["PYTHONPATH"] = str(ROOT)
    if getattr(request, "param", None) == "mock_driver":
        env |= build_driver(tmp_path_factory.mktemp("driver"))
    with serve_scripts(env, tmp_path_factory) as run:
        yield run


@pytest.fixture
def run_as_user(fork_server, tmp_path):
    """A function that runs `python FILE` or a command in `tmp_path`, and returns its output."""

    def run(line, code=0, offline=True):
        name, *words = shlex.split(line.replace("\\\n", " "), comments=True)
        argv = words if name == "python" else [f"{sysconfig.get_path('scripts')}/{name}", *words]
        found, out, err = fork_server(argv, tmp_path, {"HF_HUB_OFFLINE": "1"} if offline else {})
        assert found == code, f"{line}\n{out}\n{err}"
        return subprocess.CompletedProcess(argv, found, out, err)

    return run
