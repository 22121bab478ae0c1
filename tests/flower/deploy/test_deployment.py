"""Real SuperLinks and SuperNodes on loopback: a run, its refusals, its commands."""

import http.client
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import numpy as np
import psutil
import pytest

from fedlocal.flower.deploy import superlink_and_supernode as programs
from fedlocal.flower.deploy.doctor import diagnose_folder
from fedlocal.flower.deploy.folders import create_deployment, renew_certificate
from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.deploy.processes import find_processes_by_env_tag
from fedlocal.flower.host.isolation import MARKER_VARIABLE, find_free_port
from fedlocal.flower.node.worker import PROC
from tests.support.deploy.loopback import LocalDeployment
from tests.support.flower import parity

pytestmark = pytest.mark.integration

PROJECT = """
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "tiny"
version = "1.0.0"
license = "Apache-2.0"
dependencies = []

[tool.flwr.app]
publisher = "fedlocal"

[tool.flwr.app.components]
serverapp = "tiny.server:app"
clientapp = "tiny.client:app"

[tool.flwr.app.config]
start = 0.0
nodes = 2
note = ""
"""

SERVER = """
import time

import numpy as np
from flwr.app import ArrayRecord, Message, RecordDict
from flwr.serverapp import ServerApp

app = ServerApp()


@app.main()
def main(grid, context):
    while len(nodes := list(grid.get_node_ids())) < context.run_config["nodes"]:
        time.sleep(0.1)
    content = RecordDict({"x": ArrayRecord([np.full(3, context.run_config["start"])])})
    for reply in grid.send_and_receive([Message(content, node, "train") for node in nodes]):
        if reply.has_error():
            raise RuntimeError(reply.error)
        print("answer", reply.content["x"].to_numpy_ndarrays()[0].tolist(), flush=True)
    print("note", context.run_config["note"], flush=True)
"""

CLIENT = """
import numpy as np
from flwr.app import ArrayRecord, Message, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()


@app.train()
def train(message, context):
    x = message.content["x"].to_numpy_ndarrays()[0]
    own = np.load(context.node_config["data"])["x"].sum()
    if own < 0:
        raise ValueError("negative data")
    change = np.array([context.node_config["partition-id"], own, 1.0])
    return Message(RecordDict({"x": ArrayRecord([x + change])}), reply_to=message)
"""


@pytest.fixture
def app(tmp_path):
    folder = tmp_path / "app/tiny"
    folder.mkdir(parents=True)
    (folder.parent / "pyproject.toml").write_text(PROJECT)
    for name, text in (("__init__", ""), ("server", SERVER), ("client", CLIENT)):
        (folder / f"{name}.py").write_text(text)
    return folder.parent


def data(path, value):
    np.savez(path, x=np.full((2, 2), value))
    return {"data": str(path)}


def answers(lines):
    return sorted(line for line in lines if line.startswith("answer"))


def test_a_superlink_with_tls_admits_only_its_own_node(tmp_path):
    with LocalDeployment(tmp_path / "d", 1) as deployment:
        mark = deployment.mark
        with expect_refusal_of_strangers(deployment, tmp_path):
            only_this_machine_gets_beyond_the_nodes_interface(deployment)
            assert all(check.ok for check in diagnose_folder(deployment.folder / "superlink"))
            assert all(check.ok for check in examine_node(deployment))
            assert "/v1/fleet/activate-node" in deployment.logs()
        assert find_processes_by_env_tag(mark)
    assert find_processes_by_env_tag(mark) == []


@pytest.mark.slow  # CI's demo and its killed deployment train with TLS and authentication too
def test_a_run_with_tls_and_authentication(tmp_path, place):
    config = {key: str(place / key) for key in ("worker", "state")}
    with LocalDeployment(tmp_path / "d", 1, [config]) as deployment:
        mark = deployment.mark
        app = parity.app(tmp_path / "a run", parity.FEW)
        elsewhere = tmp_path / "elsewhere and apart"
        lines = list(deployment.run(app, {"folder": str(elsewhere)}))
        assert f"run folder: {elsewhere}" in lines
        expected = parity.here(tmp_path, "vmapped", parity.FEW)
        parity.assert_same(parity.there(elsewhere, parity.FEW), expected, parity.FEW)
        if PROC.is_dir():
            a_node_ends_gracefully_with_its_worker(deployment, config["worker"])
    assert find_processes_by_env_tag(mark) == []


# Runs programs of one environment, which import Flower once for all; prints their exit codes.
SIDE_BY_SIDE = """
import json, os, runpy, sys
import flwr.supernode.cli

def run(command, log):
    os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT), 1)
    os.dup2(1, 2)
    sys.argv = command[2:]
    runpy.run_path(sys.argv[0], run_name="__main__")

pids = [os.fork() or run(*each) for each in json.loads(sys.argv[1])]
print([os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids])
"""


@contextmanager
def expect_refusal_of_strangers(deployment, tmp_path):
    """Let strangers try to connect during the block, and check afterwards that all were refused.

    A SuperLink that has just started tells them to retry for more than a minute.
    """
    create_deployment(tmp_path / "other", ["127.0.0.1"], 1, port=8000, days=30)
    other, node = tmp_path / "other/nodes/0", deployment.folder / "nodes/0"
    settings = replace(load_node_settings(node), superlink=deployment.address)

    def stranger(name, **files):
        folder = shutil.copytree(node, tmp_path / f"stranger-{name}")
        for file, content in files.items():
            (folder / file.replace("_", ".")).write_bytes(content)
        _, *words = programs.build_supernode_program(folder, settings, find_free_port()).command
        if not (folder / "node.key").stat().st_size:
            at = words.index("--auth-supernode-private-key")
            words = words[:at] + words[at + 2 :]
        # They never get as far as to start an app.
        return words[: words.index("--launcher")], str(folder / "log")

    strangers = [
        stranger("unregistered", node_key=(other / "node.key").read_bytes()),
        stranger("keyless", node_key=b""),
        stranger("misled", ca_crt=(other / "ca.crt").read_bytes()),
        # A second node with a key that is in use.
        stranger("second"),
    ]
    command = [sys.executable, "-P", "-c", SIDE_BY_SIDE, json.dumps(strangers)]
    environment = (
        os.environ
        | programs.build_flower_env(tmp_path / "home")
        | {MARKER_VARIABLE: deployment.mark}
    )
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield
            codes, _ = process.communicate()
        finally:
            # After a failure, the end of the deployment takes the strangers with it.
            process.kill()
    assert (process.returncode, codes) == (0, "[1, 1, 1, 1]\n")
    unregistered, keyless, misled, second = outputs = [
        Path(log).read_text() for _, log in strangers
    ]
    for output in outputs:
        assert "Exit Code: 305" in output
        assert "SuperNode ID" not in output
    assert "[code: 2004] Failed to activate SuperNode." in unregistered
    assert "No SuperNode found with the given public key" in deployment.logs()
    assert "[code: 2001] SuperNode authentication is enabled" in keyless
    assert "SSL/TLS handshake error detected." in misled
    assert "certificate verify failed" in misled
    assert "[code: 2004]" in second
    assert "could not be activated" in deployment.logs()


def only_this_machine_gets_beyond_the_nodes_interface(deployment):
    trusted = ssl.create_default_context(cafile=str(deployment.folder / "nodes/0/ca.crt"))
    port = int(deployment.address.rpartition(":")[2])
    for source, status in (("127.0.0.1", 200), ("127.0.0.2", 403)):
        caller = http.client.HTTPSConnection(
            "127.0.0.1", port, context=trusted, source_address=(source, 0)
        )
        caller.request("GET", "/openapi.json")
        assert caller.getresponse().status == status
        caller.close()


def examine_node(deployment):
    node = deployment.folder / "nodes/0"
    file = node / "node.toml"
    superlink = f'superlink = "{deployment.address}"'
    file.write_text(re.sub(r'superlink = ".*"', superlink, file.read_text()))
    return diagnose_folder(node)


def a_node_ends_gracefully_with_its_worker(deployment, worker):
    """A node ends gracefully at SIGTERM, and leaves no process."""
    running = deployment.find_processes
    # One process has answered all messages.
    assert len(running(worker + " ")) == 1
    for one in running("flower-supernode"):
        one.terminate()
    end = time.monotonic() + 60
    while running("flower-supernode") or running(worker + " "):
        assert time.monotonic() < end, "waited for a minute in vain"
        time.sleep(0.1)
    assert "SuperNode terminated gracefully" in deployment.logs(0)


@pytest.mark.slow  # two deployments more
def test_an_insecure_run_only_if_asked_for_and_a_failure_is_told(tmp_path, app):
    configs = [data(tmp_path / "0.npz", 1.0), data(tmp_path / "1.npz", -1.0)]
    with LocalDeployment(tmp_path / "d", 2, configs, insecure=True) as deployment:
        mark = deployment.mark
        with pytest.raises(RuntimeError, match=r"the run is finished:failed:\n(.*\n)*RuntimeError"):
            list(deployment.run(app))
        assert "negative data" in deployment.logs(1)
        with pytest.raises(RuntimeError, match="exit code 1"):
            list(deployment.run(app, {"no-such-key": 1}))
        # A run that nobody follows any more leaves no process either.
        run = deployment.run(app)
        next(run)
        run.close()
        assert find_processes_by_env_tag(mark)
    assert find_processes_by_env_tag(mark) == []


@pytest.mark.slow  # the programs run above; test_command.py and test_watchdog.py have the commands
def test_the_commands(tmp_path):
    folder, port = tmp_path / "d", find_free_port()
    create_deployment(folder, ["127.0.0.1"], 1, port=port, days=30)
    command = [sys.executable, "-m", "fedlocal.flower.deploy.command"]

    def run(name, *arguments):
        log = (tmp_path / f"{name}.log").open("wb")
        stack.callback(log.close)
        process = subprocess.Popen([*command, *arguments], stdout=log, stderr=subprocess.STDOUT)
        stack.callback(stop, process)
        return process

    def await_line(name, pattern, process):
        end = time.monotonic() + 150
        while not (found := re.search(pattern, text := (tmp_path / f"{name}.log").read_text())):
            assert process.poll() is None, text
            assert time.monotonic() < end, text
            time.sleep(0.1)
        return found[0]

    ids = set()
    for again in range(2):
        if again:
            # A new certificate changes nothing for the nodes, which the SuperLink still knows.
            renew_certificate(folder, None, 30)
        with ExitStack() as stack:
            listen = ["--listen", "127.0.0.1"]
            superlink = run(f"link{again}", "superlink", str(folder / "superlink"), *listen)
            await_line(f"link{again}", f"node 0: {'known' if again else 'registered'}", superlink)
            node = run(f"node{again}", "supernode", str(folder / "nodes/0"))
            ids.add(await_line(f"node{again}", r"SuperNode ID: \d+", node))
            assert all(check.ok for check in diagnose_folder(folder / "nodes/0"))
            assert all(check.ok for check in diagnose_folder(folder / "superlink"))
            # First the node, which says goodbye; else its key is refused for a minute.
            assert [stop(node, signal.SIGINT), stop(superlink)] == [0, 0]
        assert processes_within(folder) == []
    assert len(ids) == 1


def stop(process, number=signal.SIGTERM):
    """Ask a command to end; return its exit code.

    SIGTERM goes to all that it started too, as a service manager sends it. Else a SuperLink with
    TLS waits half a minute for the connections of its proxy and of its SuperExec.
    """
    if process.poll() is None:
        one = psutil.Process(process.pid)
        helpers = one.children(recursive=True) if number == signal.SIGTERM else []
        for each in (one, *helpers):
            with suppress(psutil.NoSuchProcess):
                each.send_signal(number)
    return process.wait()


def processes_within(folder):
    """Command lines that name the folder; Flower's processes all do, or have it as their home."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if int(entry.name) != os.getpid():
                about = (entry / "cmdline").read_bytes() + (entry / "environ").read_bytes()
                if str(folder).encode() in about:
                    found.append(about)
    return found
