"""A real SuperNode with rules runs an allowed app, and nothing else."""

import json
import os

import pytest

from fedlocal.flower.deploy.allow.rules import compute_app_hash
from fedlocal.flower.deploy.folders import create_deployment
from fedlocal.flower.deploy.machine_settings import get_default_node_folders
from fedlocal.flower.deploy.submissions import store_app
from tests.support.deploy.loopback import LocalDeployment
from tests.support.deploy.marker_apps import (
    AGENT,
    MARK,
    markers,
    run_agent,
    write_app,
)
from tests.support.deploy.rules import set_rules

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:`verify=<str>`")]

# Without scikit-learn, which every ServerApp would import for the digits.
JOB = "dataset=synthetic K=2 rounds=1"
METHOD = """
def method(lr, period):
    import strategies
    return strategies.local_sgd(lr, period)
"""
UNLISTED = """
from flwr.app import Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

serverapp = ServerApp()
clientapp = ClientApp()

@serverapp.main()
def main(grid, context):
    messages = [Message(RecordDict(), node, "query") for node in grid.get_node_ids()]
    for reply in grid.send_and_receive(messages, timeout=120):
        print(reply.error.reason)
"""


@pytest.mark.slow
def test_a_node_runs_only_what_its_site_allows(place, monkeypatch):
    mine, agent = write_app(place, "mine", METHOD), write_app(place, "agent", AGENT, "agentapp")
    unlisted = write_app(place, "unlisted", UNLISTED, "serverapp", "clientapp")
    installed = write_app(place, "foreign", METHOD)
    (installed / "searched").mkdir()
    (installed / "searched/__init__.py").write_text(MARK)
    monkeypatch.setenv("PYTHONPATH", str(installed), prepend=os.pathsep)
    monkeypatch.setenv("FLWR_SUPEREXEC_TASK_POLL_INTERVAL", "1")
    create_deployment(place / "d", ["127.0.0.1"], 1, port=8000, days=1)
    superlink, node = place / "d/superlink", place / "d/nodes/0"
    set_rules(node, f"apps = {[compute_app_hash(mine), compute_app_hash(agent)]}")

    with LocalDeployment(place / "d", node_configs=[get_default_node_folders(node)]) as deployment:

        def run(source, name, overrides=""):
            store_app(source, place / "stored")
            line = f"runtime=flower runtime.patience_seconds=120 {JOB} {overrides}"
            config = {"folder": str(place / "runs" / name), "overrides": line}
            return "\n".join(deployment.run(place / "stored", config))

        assert f"allow.apps: the app {compute_app_hash(unlisted)} is not listed" in run(
            unlisted, "app"
        )
        assert "allow.apps: only ClientApps may run" in run_agent(superlink, agent)
        with pytest.raises(RuntimeError, match=r"allow\.settings: strategy\._target_=foreign"):
            run(mine, "target", "strategy=own strategy._target_=foreign.method")
        with pytest.raises(RuntimeError, match=r"allow\.settings: hydra\.searchpath"):
            run(mine, "path", "hydra.searchpath=[pkg://searched]")
        assert markers(superlink) == {"unlisted", "agent", "foreign", "searched"}
        assert not markers(node) and not [*node.rglob("*.py")]

        run(mine, "allowed", "strategy=own strategy._target_=mine.method")
        assert markers(node) == {"mine"}
        assert (node / "models/allowed/model.safetensors").exists()
        entries = [*map(json.loads, (node / "audit.jsonl").read_text().splitlines())]
        assert [entry["refusal"] is None for entry in entries] == [False] * 4 + [True]

        launchers = deployment.find_processes("allow.launcher")
        min(launchers, key=lambda one: one.create_time()).kill()
        assert deployment._nodes[0].process.wait(60) == 1
        assert "the launcher has ended" in deployment.logs(0)
