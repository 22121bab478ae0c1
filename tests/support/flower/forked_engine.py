"""A stand-in for Flower's engine without Ray: one forked process runs the server and the nodes."""

import os
import signal
import sys
import tomllib
import warnings
from pathlib import Path
from pkgutil import resolve_name

import pytest
import torch._dynamo  # noqa: F401
from hydra.core.global_hydra import GlobalHydra
from hydra.core.hydra_config import HydraConfig

# Each fork would otherwise import it again.
import fedlocal.flower.server_app  # noqa: F401
from fedlocal.builders import data
from fedlocal.flower import run_in_process
from fedlocal.flower.engine import engine as engine_module
from fedlocal.flower.engine import runtime, shared
from fedlocal.flower.engine.shared import JOB_FOLDER_KEY, JobFolder
from fedlocal.flower.host.app_bundle import END_MARKER_VARIABLE, announce_end
from fedlocal.flower.shared import client_app as shared_client
from fedlocal.runtime.thread_count import set_default_thread_count

MARKER = "end-of-the-forked-engine"
TIMEOUT_SECONDS = 300


@pytest.fixture
def forked_engines(here, monkeypatch):
    """Replace the engine, and return the list of the engines that have started."""
    started = []

    def run_in_fork(app, engine, on_line):
        started.append(engine)
        reader, writer = os.pipe()
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            pid = os.fork()
        if pid == 0:
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(TIMEOUT_SECONDS)
                sys.stdout = sys.stderr = open(writer, "w", buffering=1)
                _forget_command(here)
                _serve(app, engine)
            finally:
                os._exit(0)
        os.close(writer)
        try:
            with open(reader) as lines:
                yield from engine_module._follow_run_output(lines, MARKER, on_line)
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)

    monkeypatch.setattr(engine_module, "_run_app_once", run_in_fork)
    monkeypatch.setattr(runtime, "find_spec", lambda name: True)
    return started


def _forget_command(here: Path) -> None:
    """Drop what a real engine would not inherit from the command."""
    # OpenMP hangs in a fork that uses several threads.
    set_default_thread_count(1)
    warnings.resetwarnings()
    HydraConfig.instance().cfg = None
    GlobalHydra.instance().clear()
    data._dataset_cache.set(None)
    for name, module in [*sys.modules.items()]:
        if str(getattr(module, "__dict__", {}).get("__file__")).startswith(str(here)):
            del sys.modules[name]


def _serve(app: Path, engine) -> None:
    os.environ.update(engine.environment | {END_MARKER_VARIABLE: MARKER})
    config = tomllib.loads((app / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"]
    server, client = map(resolve_name, (shared.SHARED_SERVER_APP, shared.SHARED_CLIENT_APP))
    # A real actor takes its snapshot in a process in which the server has imported nothing.
    shared_client._get_process(JobFolder(Path(config[JOB_FOLDER_KEY])))
    with announce_end():
        run_in_process(server, client, engine.supernodes, config)
