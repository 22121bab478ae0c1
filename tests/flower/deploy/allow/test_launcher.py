"""Without rules, the launcher runs what Flower's executor runs."""

import os
import runpy
import sys
from types import SimpleNamespace

import pytest
from flwr.supercore import constant

from fedlocal.flower.deploy.allow import launcher
from fedlocal.flower.deploy.submissions import store_app
from fedlocal.flower.host import app_bundle
from tests.support.deploy.hosts import until
from tests.support.deploy.loopback import LocalDeployment
from tests.support.deploy.marker_apps import AGENT, markers, run_agent, write_app

APP = """
import atexit, multiprocessing, sys
import numpy as np
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

serverapp = ServerApp()
clientapp = ClientApp()

@clientapp.query()
def query(message, context):
    assert "fedlocal" not in sys.modules and "fedlocal" not in str(sys.meta_path)
    if message.metadata.group_id == "fail":
        raise ValueError("as requested")
    atexit.register(pathlib.Path(os.environ["FLWR_HOME"]).with_name("exit.marker").touch)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.map(abs, [-1]) == [1]
    context.state[str(np.random.rand())] = MetricRecord()
    return Message(context.state, reply_to=message)

@serverapp.main()
def main(grid, context):
    for group in ("a", "fail", "b"):
        sent = [Message(RecordDict(), n, "query", group_id=group) for n in grid.get_node_ids()]
        for reply in grid.send_and_receive(sent, timeout=120):
            print(reply.error.reason if reply.has_error() else f"{len(reply.content)} draws")
"""
# At a node, the agent ends once it has written its marker.
ONLY_AT_SERVER = 'assert "superlink" in os.environ["FLWR_HOME"]'


@pytest.mark.parametrize("kind", constant.TaskType)
def test_a_task_gets_the_command_of_flowers_executor(kind):
    command = launcher.RuntimeApi("127.0.0.1:1").build_command(launcher.TaskClaim(kind, "t"))
    flag = constant.TASK_TYPE_TO_APPIO_API_ADDRESS_ARG[kind]
    assert command[:3] == [constant.TASK_TYPE_TO_COMMAND[kind], flag, "127.0.0.1:1"]


def test_only_the_generated_app_module_may_skip_pythons_cleanup(monkeypatch, tmp_path):
    app_bundle.write_app(tmp_path, "app", app_bundle.SERVER_APP, app_bundle.CLIENT_APP)
    generated = runpy.run_path(tmp_path / "app_client.py")
    for names, needs_cleanup in ((generated, False), ({"app": None}, True)):
        monkeypatch.setitem(sys.modules, "app_client", SimpleNamespace(**names))
        assert ("app_client" in launcher._list_imported_packages()) == needs_cleanup


def test_a_task_waits_for_its_message(monkeypatch):
    answers = (SimpleNamespace(messages_list=messages) for messages in ([], ["late"]))
    monkeypatch.setattr(launcher.RuntimeHttpClient, "PullMessages", lambda *_: next(answers))
    launcher.patch_message_polling()
    assert launcher.RuntimeHttpClient.PullMessages(None, None).messages_list == ["late"]


@pytest.mark.parametrize(
    ("kind", "expected"),
    [("flwr-clientapp", ["fork", "exit", "fork"]), ("flwr-agentapp", ["fork", "fork"])],
)
def test_a_client_app_starts_once_the_last_one_has_stored_its_state(monkeypatch, kind, expected):
    events = []
    has_exited = iter([False, False, False, True, False])

    def waitpid(pid, options):
        if next(has_exited):
            events.append("exit")
            return pid, 0
        return 0, 0

    system = SimpleNamespace(
        getpid=os.getpid, getppid=iter([1, 1, 0]).__next__, waitpid=waitpid, WNOHANG=1
    )
    monkeypatch.setattr(launcher, "os", system)
    monkeypatch.setattr(launcher, "_BUSY_SECONDS", 0)
    monkeypatch.setattr(launcher, "_fork", lambda: events.append("fork") or len(events))
    monkeypatch.setattr(launcher, "detach_standard_input", lambda: 0)
    monkeypatch.setattr(launcher, "wait_for_task_signal", lambda *_: None)
    monkeypatch.setattr(launcher.RuntimeApi, "acquire", lambda _: launcher.TaskClaim(kind, "t"))
    launcher.serve_tasks_without_allowlist("127.0.0.1:1", 1)
    assert events == expected


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:`verify=<str>`")
def test_a_node_without_rules_runs_any_client_app_and_agent(place):
    store_app(write_app(place, "mine", APP, "serverapp", "clientapp"), place / "stored")
    agent = write_app(place, "agent", ONLY_AT_SERVER + AGENT.replace("120", "10"), "agentapp")
    node = place / "d/nodes/0"
    with LocalDeployment(place / "d", 1) as deployment:
        output = "\n".join(deployment.run(place / "stored"))
        assert "2 draws" in output and "<class 'ValueError'>:<'as requested'>" in output
        run_agent(place / "d/superlink", agent)
        until(lambda: markers(node) == {"mine", "exit", "agent"}, 60)
        assert deployment.find_processes("allow.launcher") and not (node / "audit.jsonl").exists()
