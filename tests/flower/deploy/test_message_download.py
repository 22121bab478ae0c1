"""A real SuperNode keeps answering after a download has failed or a ClientApp has crashed."""

import shutil
from contextlib import ExitStack

import pytest

from fedlocal.flower.deploy import processes, superlink_and_supernode
from fedlocal.flower.deploy.allow.rules import build_bundle, compute_app_hash
from fedlocal.flower.deploy.folders import create_deployment
from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.host.isolation import find_free_port
from tests.support.deploy.rules import ANY_APP, set_rules
from tests.support.paths import ROOT

pytestmark = pytest.mark.integration

APP = """
import os

from flwr.app import Message
from flwr.clientapp import ClientApp

app = ClientApp()

@app.query()
def echo(message, context):
    if context.run_id == 1:
        os._exit(1)
    return Message(message.content, reply_to=message)
"""
PROJECT = 'tool.flwr.app.components = {serverapp = "echo:app", clientapp = "echo:app"}'
CASES = [
    (True, "pull", "ended"),
    (True, "confirm", "error"),
    (False, "confirm", "ended"),
    (True, "app", "crash"),
]


def start_node(home, has_rules, call, failure):
    (source := home / "echo").mkdir()
    (source / "echo.py").write_text(APP)
    (source / "pyproject.toml").write_text(PROJECT)
    (home / "app.fab").write_bytes(build_bundle(source))
    create_deployment(home / "deployment", ["127.0.0.1"], 1, port=8000, days=30)
    folder = home / "deployment/nodes/0"
    set_rules(folder, f"apps = {[compute_app_hash(source)]}" if has_rules else ANY_APP)
    shutil.copy(ROOT / "tests/support/deploy/scripted_supernode.py", home / "flower-supernode")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(superlink_and_supernode, "find_flower_program", lambda name: str(home / name))
        patch.setenv("FAILING", call)
        patch.setenv("FAILURE", failure)
        program = superlink_and_supernode.build_supernode_program(
            folder, load_node_settings(folder), find_free_port()
        )
        return processes.start_program(program, processes.create_process_env_tag(), cwd=home)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """A node for each case. They run side by side, since they sleep most of the time."""
    with ExitStack() as stack:
        started = {}
        for case in CASES:
            started[case] = start_node(tmp_path_factory.mktemp("node"), *case)
            stack.callback(processes.kill_program, started[case])
        yield started


@pytest.mark.parametrize(("has_rules", "call", "failure"), CASES)
def test_later_runs_get_their_replies(nodes, has_rules, call, failure):
    assert nodes[has_rules, call, failure].process.wait(180) == 0
