import json
import os
import socket
import sys
from importlib import import_module
from pathlib import Path

import pytest

from fedlocal.flower.engine import engine as module
from fedlocal.flower.engine.engine import Engine, EngineError, TooBusy, run_app
from fedlocal.flower.host.app_bundle import END_MARKER_VARIABLE, write_app
from fedlocal.flower.host.isolation import build_isolated_env, create_flower_home, find_free_port

# Found only because the app's processes get this process' sys.path.
APP = r"""
import json, os, time
import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

client, server, failing = ClientApp(), ServerApp(), ServerApp()


@client.train()
def train(message, context):
    rounds = context.state.get("rounds", MetricRecord({"n": 0}))["n"] + 1
    context.state["rounds"] = MetricRecord({"n": rounds})
    x = message.content["x"].to_numpy_ndarrays()[0]
    numbers = MetricRecord({"rounds": rounds, "node": context.node_config["partition-id"],
                            "nodes": context.node_config["num-partitions"]})
    answer = ArrayRecord([x + numbers["node"] + 1])
    return Message(RecordDict({"x": answer, "numbers": numbers}), reply_to=message)


@server.main()
def main(grid, context):
    x, numbers = np.zeros(3), []
    # The engine starts the ServerApp and makes its nodes known side by side.
    while len(list(grid.get_node_ids())) < 2:
        time.sleep(0.02)
    for _ in range(3):
        content = RecordDict({"x": ArrayRecord([x])})
        calls = [Message(content, node, "train") for node in grid.get_node_ids()]
        replies = [reply.content for reply in grid.send_and_receive(calls)]
        x = np.mean([reply["x"].to_numpy_ndarrays()[0] for reply in replies], axis=0)
        numbers.append(sorted(map(dict, (r["numbers"] for r in replies)), key=lambda n: n["node"]))
        # In one piece, so that no other thread's output comes between.
        print(f"mean is now {x[0]}\n", end="")
        while not os.path.exists("go"):
            time.sleep(0.02)
    found = {"x": x.tolist(), "numbers": numbers, "config": context.run_config,
             "home": os.environ["FLWR_HOME"], "here": os.getcwd()}
    with open("found.json", "w") as file:
        json.dump(found, file)


@failing.main()
def fail(grid, context):
    print("shortly before\n", end="")
    with open("home.txt", "w") as file:
        file.write(os.environ["FLWR_HOME"])
    raise LookupError("no tea, no 'biscuits'")
"""

needs_proc = pytest.mark.skipif(not Path("/proc/self").exists(), reason="looks into /proc")
TOLD = "FEDLOCAL_TEST_OF_THE_ENGINE"


@pytest.fixture
def here(tmp_path, monkeypatch):
    """Where the app's module is found, and where it writes."""
    (tmp_path / "engine_app.py").write_text(APP)
    (tmp_path / "here").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setenv(TOLD, tmp_path.name)
    # A cluster that is none of ours, and logging that hides what a SuperLink says.
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setenv("FLWR_LOG_LEVEL", "WARNING")
    return tmp_path / "here"


def app_of(here, server="server", config=None):
    folder, module = here.parent / "app", "engine_app"
    return write_app(folder, "tiny", f"{module}:{server}", f"{module}:client", config)


def ours(here) -> set[int]:
    """The process groups of all that inherited this test's variable and still runs."""
    groups = set()
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            told = f"{TOLD}={here.parent.name}".encode() in (folder / "environ").read_bytes()
            state, _, group = (folder / "stat").read_text().rpartition(")")[2].split()[:3]
        except OSError:
            continue
        if told and state != "Z" and int(group) != os.getpgrp():
            groups.add(int(group))
    return groups


def members(groups) -> list[str]:
    """Names of the processes in these groups: Ray's workers overwrite their environment."""
    names = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            name, _, rest = stat.read_text().rpartition(")")
        except OSError:
            continue
        if rest.split()[0] != "Z" and int(rest.split()[2]) in groups:
            names.append(name.partition("(")[2])
    return sorted(names)


def in_place_of_flower(monkeypatch, *, link: str, run: str) -> None:
    """Let shell commands be the SuperLink and `flwr run`, of which a run only sees the output."""
    monkeypatch.setattr(
        module, "_build_superlink_command", lambda port: ["sh", "-c", link, "sh", str(port)]
    )
    monkeypatch.setattr(module, "_build_superexec_command", lambda port: ["sh", "-c", "sleep 600"])
    monkeypatch.setattr(module, "_build_flwr_run_command", lambda app, engine: ["sh", "-c", run])


LISTEN = """
import socket, sys, time
server = socket.create_server(('127.0.0.1', int(sys.argv[1])))
time.sleep(600)
"""
SERVES = f'exec {sys.executable} -c "{LISTEN}" $1'


@pytest.mark.extended
@needs_proc
def test_a_failure_is_an_error_with_its_reason_and_leaves_nothing(here, monkeypatch):
    failure = f"echo ${END_MARKER_VARIABLE} failed: LookupError: no tea"
    run = f"echo shortly before; echo $FLWR_HOME; {failure}; sleep 600"
    in_place_of_flower(monkeypatch, link=SERVES, run=run)
    groups, lines = set(), []

    def on_line(line):
        groups.update(ours(here))
        lines.append(line)

    with pytest.raises(EngineError) as raised:
        run_app(app_of(here), on_line=on_line)
    assert str(raised.value).splitlines() == [
        "the Flower run has failed: LookupError: no tea",
        *lines,
    ]
    assert lines[0] == "shortly before" and not Path(lines[1]).exists()
    assert len(groups) == 1 and members(groups) == [] and ours(here) == set()


@pytest.mark.extended
@needs_proc
def test_a_port_that_was_taken_is_no_reason_to_fail(here, monkeypatch):
    taken = 'test $1 = 1 && { echo "address already in use"; exit 1; };'
    in_place_of_flower(
        monkeypatch, link=f"{taken} {SERVES}", run=f"echo ${END_MARKER_VARIABLE} completed"
    )
    ports = [find_free_port(), 1, 1]
    monkeypatch.setattr(module, "find_free_port", ports.pop)
    run_app(app_of(here))
    assert not ports
    monkeypatch.setattr(module, "find_free_port", lambda: 1)
    with pytest.raises(EngineError, match="3 ports in a row were taken"):
        run_app(app_of(here))


@pytest.mark.extended
@needs_proc
def test_ray_that_is_late_gets_one_more_try(here, monkeypatch):
    late = "echo ERROR: The current node timed out during startup. This could; sleep 600"
    run = f"test -e tried && echo ${END_MARKER_VARIABLE} completed || {{ touch tried; {late}; }}"
    in_place_of_flower(monkeypatch, link=SERVES, run=run)
    lines = []
    run_app(app_of(here), on_line=lines.append)
    assert lines == ["WARNING: Ray has not started in 30 seconds; one more try"]
    in_place_of_flower(monkeypatch, link=SERVES, run=late)
    with pytest.raises(TooBusy, match=r"^Ray.* twice; the machine may be busy.*=vmapped$"):
        run_app(app_of(here), on_line=lines.append)
    assert len(lines) == 2 and ours(here) == set()


@pytest.mark.slow  # what a run does then is tested above, without Flower
@pytest.mark.integration
def test_flower_says_that_a_port_is_taken(here, monkeypatch):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        monkeypatch.setattr(module, "find_free_port", lambda: taken.getsockname()[1])
        with pytest.raises(EngineError, match="3 ports in a row were taken"):
            run_app(app_of(here))


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of what Flower's command imports
def test_flower_reads_the_three_commands_of_a_run(tmp_path):
    """By the parsers of its programs, which are not started."""
    from flwr.cli.app import typer_click_object

    # The packages name the functions like the files.
    superlink = import_module("flwr.superlink.cli.flower_superlink")
    superexec = import_module("flwr.supercore.cli.flower_superexec")
    words = module._build_superlink_command(8)[1:]
    link = superlink._parse_args_run_superlink().parse_args(words)
    assert (link.simulation, link.insecure, link.isolation) == (True, True, "process")
    assert (link.host, link.port) == ("127.0.0.1", 8)
    words = module._build_superexec_command(8)[1:]
    assert superexec._parse_args().parse_args(words).runtime_api_address == "127.0.0.1:8"
    _, command, *words = module._build_flwr_run_command(tmp_path, Engine())
    run = typer_click_object.commands[command].make_context(command, words).params
    assert (run["app"], run["superlink"], run["stream"]) == (str(tmp_path), "own", True)
    assert run["federation_config_overrides"] == (Engine().federation_config(),)


@pytest.mark.slow  # Ray alone takes half a minute; its commands are read above
@pytest.mark.integration
@needs_proc
def test_an_app_runs_to_its_end(here):
    config = {"word": 'a "b" = \\ ,\n é', "lr": 0.5, "steps": 3, "nesterov": True}
    lines, seen = [], set()

    def on_line(line):
        lines.append(line)
        if line.startswith("mean is now"):
            seen.update(members(ours(here)))
            (here / "go").touch()

    run_app(app_of(here, config=config), Engine(supernodes=2), on_line)
    found = json.loads((here / "found.json").read_text())
    assert found["x"] == [4.5, 4.5, 4.5]
    assert found["config"] == config
    assert found["here"] == str(here)
    # A node's state is there in the next round, whichever actor works for it.
    assert found["numbers"] == [
        [{"rounds": r, "node": node, "nodes": 2} for node in (0, 1)] for r in (1, 2, 3)
    ]
    means = [line for line in lines if line.startswith("mean is now")]
    assert means == ["mean is now 1.5", "mean is now 3.0", "mean is now 4.5"]
    assert {"raylet", "gcs_server"} <= seen
    assert ours(here) == set()
    assert not Path(found["home"]).exists()


@pytest.mark.slow  # the same without Flower is tested above
@pytest.mark.integration
@needs_proc
def test_a_failing_app_is_an_error_with_its_reason_and_leaves_nothing(here):
    groups = set()
    app = app_of(here, server="failing")
    with pytest.raises(EngineError) as raised:
        run_app(app, Engine(supernodes=1), lambda _: groups.update(ours(here)))
    first, *tail = str(raised.value).splitlines()
    assert first == "the Flower run has failed: LookupError: no tea, no 'biscuits'"
    assert "shortly before" in tail and any("in fail" in line for line in tail)
    assert len(groups) == 1
    assert members(groups) == [] and ours(here) == set()
    assert not Path((here / "home.txt").read_text()).exists()


@pytest.mark.slow  # tests/flower/host/test_process_groups.py interrupts other programs
@pytest.mark.integration
@needs_proc
def test_an_interrupted_run_leaves_nothing(here):
    groups = set()

    def interrupt(line):
        groups.update(ours(here))
        if "Starting Flower Simulation" in line or "Successfully installed" in line:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_app(app_of(here), Engine(), interrupt)
    assert len(groups) == 1
    assert members(groups) == [] and ours(here) == set()


@pytest.mark.parametrize(
    ("engine", "cores", "config"),
    [
        (Engine(), 8, (2, 1, 0.0, 2)),
        (Engine(supernodes=32), 8, (32, 1, 0.0, 8)),
        (Engine(supernodes=None), 8, (2, 1, 0.0, 2)),
        (Engine(supernodes=100), 64, (100, 1, 0.0, 32)),
        (Engine(supernodes=3, cpus=2), 64, (3, 2, 0.0, 6)),
        (Engine(supernodes=4, gpus=0.25), 4, (4, 1, 0.25, 4)),
        # More than there are: Ray only counts, and without an actor nothing would run.
        (Engine(supernodes=4, cpus=16), 2, (4, 16, 0.0, 16)),
    ],
)
def test_what_flower_is_told_of_the_nodes(engine, cores, config, monkeypatch):
    monkeypatch.setattr(module, "_count_usable_cores", lambda: cores)
    keys = "num-supernodes", "client-resources-num-cpus", "client-resources-num-gpus"
    pairs = zip((*keys, "init-args-num-cpus"), config, strict=True)
    assert engine.federation_config() == " ".join(f"{key}={value}" for key, value in pairs)


@pytest.mark.parametrize(
    ("given", "hint"),
    [
        ({"supernodes": 0}, "supernodes must be >= 1, got 0"),
        ({"cpus": 0}, "cpus must be a whole number >= 1, got 0"),
        ({"cpus": 1.5}, "got 1.5"),
        ({"gpus": -1}, "gpus must be >= 0, got -1; 0.5 lets two nodes share one GPU"),
    ],
)
def test_an_engine_that_cannot_run_is_refused(given, hint):
    with pytest.raises(ValueError, match=hint):
        Engine(**given)


def test_a_superlink_that_does_not_start_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(
        module, "_build_superlink_command", lambda port: ["sh", "-c", "echo no such luck; exit 3"]
    )
    with pytest.raises(EngineError, match="has not started:\nno such luck"):
        run_app(write_app(tmp_path, "tiny", "a:b", "c:d"))


@pytest.mark.extended
def test_the_environment_of_a_run_is_its_own(monkeypatch):
    monkeypatch.setenv("PATH", "/some/where")
    monkeypatch.setenv("no_proxy", "example.org")
    monkeypatch.delenv("NO_PROXY", raising=False)
    monkeypatch.setenv("OTHER", "kept")
    monkeypatch.syspath_prepend("/a/place")
    one = build_isolated_env(Path("/tmp/one"))
    assert (one["FLWR_HOME"], one["RAY_TMPDIR"], one["OTHER"]) == ("/tmp/one", "/tmp/one", "kept")
    assert one["PATH"].endswith(":/some/where")
    assert one["NO_PROXY"] == one["no_proxy"] == "example.org,127.0.0.1,::1"
    assert one["PYTHONPATH"].split(":")[1] == "/a/place"
    assert os.environ["PATH"] == "/some/where"


def test_a_home_is_short_enough_for_sockets(tmp_path, monkeypatch):
    deep = tmp_path / ("d" * 80)
    deep.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(deep))
    homes = [create_flower_home(), create_flower_home()]
    assert len(set(homes)) == 2
    for home in homes:
        assert len(str(home)) < 32
        home.rmdir()
