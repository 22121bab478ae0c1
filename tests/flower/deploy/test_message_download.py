"""A real SuperNode keeps answering after the download of a message has failed."""

import shutil

import pytest

from fedlocal.flower.deploy import processes, superlink_and_supernode
from fedlocal.flower.deploy.allow.app_hash import build_bundle, compute_app_hash
from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.isolation import find_free_port
from tests.support.paths import ROOT

pytestmark = pytest.mark.integration

APP = """
from flwr.app import Message
from flwr.clientapp import ClientApp

app = ClientApp()
app.query()(lambda message, context: Message(message.content, reply_to=message))
"""
PROJECT = 'tool.flwr.app.components = {serverapp = "echo:app", clientapp = "echo:app"}'


@pytest.mark.parametrize(
    ("has_rules", "call", "failure"),
    [(True, "pull", "ended"), (True, "confirm", "error"), (False, "confirm", "ended")],
)
def test_later_runs_get_their_replies(deployment, tmp_path, monkeypatch, has_rules, call, failure):
    (source := tmp_path / "echo").mkdir()
    (source / "echo.py").write_text(APP)
    (source / "pyproject.toml").write_text(PROJECT)
    (tmp_path / "app.fab").write_bytes(build_bundle(source))
    folder = deployment / "nodes/0"
    if has_rules:
        with (folder / "node.toml").open("a") as file:
            file.write(f"[allow]\napps = {[compute_app_hash(source)]}\n")
    shutil.copy(ROOT / "tests/support/deploy/scripted_supernode.py", tmp_path / "flower-supernode")
    monkeypatch.setattr(
        superlink_and_supernode, "find_flower_program", lambda name: str(tmp_path / name)
    )
    monkeypatch.setenv("FAILING", call)
    monkeypatch.setenv("FAILURE", failure)

    program = superlink_and_supernode.build_supernode_program(
        folder, load_node_settings(folder), find_free_port()
    )
    node = processes.start_program(program, processes.create_process_env_tag(), cwd=tmp_path)
    try:
        assert node.process.wait(180) == 0
    finally:
        processes.kill_program(node)
