"""Fixtures that replace a CUDA device and Flower's simulation engine."""

import pytest
from hydra.core.global_hydra import GlobalHydra
from hydra.core.hydra_config import HydraConfig

from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.engine import runtime
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.server_app import app as server_app
from fedlocal.settings.compose import KNOWN_COMPOSITIONS
from fedlocal.utils.outputs import DuplicateLogFilter
from tests.support import fake_cuda


@pytest.fixture
def gpu():
    """The stand-in for a CUDA device, named `gpu`, with its counters."""
    with fake_cuda.present() as device:
        yield device


@pytest.fixture
def engine_in_process(monkeypatch, capsys):
    """The command's Flower app runs in this process; returns the engines that it asked for."""
    engines = []

    def run_here(self, config, composed, engine, device, on_start, on_line):
        engines.append(engine)
        on_start()
        before = capsys.readouterr().out
        with monkeypatch.context() as apart:
            # The server is another process, which knows nothing of the command's.
            apart.setattr("fedlocal.builders.banner.NOTICES", DuplicateLogFilter())
            apart.setattr(HydraConfig.instance(), "cfg", None)
            apart.setattr(GlobalHydra.instance(), "hydra", None)
            if composed:
                apart.setitem(KNOWN_COMPOSITIONS, config["overrides"], composed)
            run_in_process(server_app, client_app, engine.supernodes, config)
        log = capsys.readouterr().out
        print(before, end="")
        for line in log.splitlines():
            on_line(line)

    monkeypatch.setattr(runtime.SharedEngine, "run_job", run_here)
    # `forked_engines` can share an engine among jobs.
    monkeypatch.setattr(runtime, "find_kept_resource", lambda kind: None)
    yield engines
    clear_node_caches()
