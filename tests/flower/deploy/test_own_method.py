"""A `fedlocal.Method` under a site's rules, on Flower's engine, and in a deployment with --app."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from flwr.app import ConfigRecord, Context, Message, RecordDict

from fedlocal import read_rows
from fedlocal.flower.deploy.allow.admission import (
    CLIENT_TASK,
    Bundle,
    Task,
    check_task_allowed,
    run_client_app_if_allowed,
)
from fedlocal.flower.deploy.allow.overrides import check_overrides, parse_literal_overrides
from fedlocal.flower.deploy.allow.rules import (
    NotAllowed,
    SiteAllowlist,
    build_bundle,
    compute_app_hash,
)
from fedlocal.flower.deploy.folders import create_deployment
from fedlocal.flower.deploy.machine_settings import get_default_node_folders
from fedlocal.flower.deploy.manager import manage_runs_in_background
from fedlocal.flower.host.flower_internals import use_server_identity
from fedlocal.flower.protocol.refusals import decode_refusal
from fedlocal.utils.files.run_layout import CLIENT_MODELS, MODEL
from tests.support.deploy.hosts import DEPLOY
from tests.support.deploy.loopback import LocalDeployment
from tests.support.deploy.rules import ANY_APP, set_rules
from tests.support.flower import own_methods
from tests.support.run_folders import drop_wall_time, read_bits

FEDLOCAL = str(Path(DEPLOY).with_name("fedlocal"))
FILES = {"mine.py": b"import os\nfrom other import Theirs\nclass Mine: ...\ndef sharp(): ..."}
RUN = "dataset=synthetic K=3 H=2 batch_size=8 device=cpu evaluate.every=1 evaluate.clients=true"
STATEFUL = f"{RUN} model=own model._target_=mine.create_net strategy=mine.Stateful strategy.mu=0.1"
KEEPING = f"{RUN} model=own model._target_=mine.create_own_net strategy=mine.Keeping"


def is_accepted(line, *further):
    try:
        check_overrides(parse_literal_overrides(line), further, FILES)
    except NotAllowed:
        return False
    return True


@pytest.mark.parametrize("spelling", ["strategy={}", "++strategy={}", "+strategy=\\'{}\\'"])
@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("mine.Mine", True),
        ("mine.sharp", True),
        ("mine.Theirs", False),
        ("mine.os.getcwd", False),
        ("mine.Mine.mro", False),
        ("other.Theirs", False),
        ("fedlocal.Method", False),
        ("strategies.fedavg", False),
    ],
)
def test_the_dotted_form_is_checked_as_a_target(spelling, target, expected):
    assert is_accepted(f"strategy=own strategy._target_={target}") == expected
    assert is_accepted(f"++model.forward={target}", "model.forward") == expected
    assert is_accepted(line := spelling.format(target)) == expected
    assert is_accepted(line, f"strategy._target_={target}")
    assert is_accepted(line, f"strategy={target}")
    assert is_accepted(line, "strategy", "strategy=own", "strategy._target_=a.B") == expected


@pytest.mark.parametrize(
    "line",
    [
        "strategy=other.Theirs strategy=mine.Mine",
        "strategy=mine.Mine strategy._target_=other.Theirs",
        "strategy=mine.Mine,other.Theirs",
        "strategy=choice(mine.Mine,other.Theirs)",
        "strategy=glob(*)",
        "strategy=[other.Theirs]",
        "strategy=[mine.Mine,other.Theirs]",
        "strategy={_target_:other.Theirs}",
        "name=other.Theirs strategy=${name}",
        "strategy=_own_.other.Theirs",
        "strategy=./other.Theirs",
        "strategy=mine.Mine.yaml",
        "strategy@strategy=other.Theirs",
        "+/strategy=other.Theirs",
        "+model=../strategy/other.Theirs",
        "+defaults=[{strategy:other.Theirs}]",
        "+per_strategy.fedavg.strategy=other.Theirs",
        "strategy=mine.Mine +per_strategy.mine.Mine.strategy._target_=other.Theirs",
        "hydra.sweeper.params.strategy=other.Theirs",
    ],
)
def test_no_other_spelling_reaches_a_class(line):
    assert not is_accepted(line)


def test_a_methods_own_setting_needs_a_rule():
    assert is_accepted("strategy=mine.Mine +strategy.mu=0.1 dataset.public_examples=9")
    assert not is_accepted("strategy=mine.Mine +strategy.width=3")
    assert is_accepted("strategy=mine.Mine +strategy.width=3", "strategy.width")


@pytest.fixture
def app(tmp_path):
    (folder := tmp_path / "app").mkdir()
    shutil.copy(own_methods.__file__, folder / "mine.py")
    return folder


def test_a_node_refuses_an_installed_class_without_importing_it(app, tmp_path, monkeypatch):
    (tmp_path / "installed.py").write_text("raise SystemExit")
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "node.toml").write_text(f"[allow]\napps = ['{compute_app_hash(app)}']")
    with use_server_identity(1):
        pact = ConfigRecord({"overrides": "strategy=installed.Mine"})
        message = Message(RecordDict({"pact": pact}), 9, "query")
    context = Context(1, 9, {}, RecordDict(), {})
    reply = run_client_app_if_allowed(tmp_path, CLIENT_TASK, build_bundle(app), message, context)
    assert "allow.settings: strategy=installed.Mine is not a" in str(decode_refusal(reply.content))
    assert not (tmp_path / "allowed-apps").exists()


def test_a_site_that_requires_masks_refuses_it(app):
    bundle = Bundle(build_bundle(app))
    task = Task(CLIENT_TASK, 1, bundle, {}, "runtime=flower strategy=mine.Stateful")
    with pytest.raises(NotAllowed, match=r"allow\.secure_aggregation: the run needs"):
        check_task_allowed(task, SiteAllowlist(frozenset({bundle.hash}), secure_aggregation=True))


def run_command(folder, *words):
    """Run a command on one thread; return its exit code and its output."""
    variables = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(words, cwd=folder, env=variables, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


def run_fedlocal(app, name, overrides):
    words = *overrides.split(), f"hydra.run.dir={app.parent / name}"
    code, output = run_command(app, FEDLOCAL, *words)
    assert code == 0, output
    return app.parent / name


def assert_same_rows(*folders):
    found, expected = (drop_wall_time(read_rows(folder)) for folder in folders)
    assert found == expected


@pytest.mark.slow
@pytest.mark.integration
def test_the_engine_gives_the_bits_of_the_local_run(app):
    overrides = f"{STATEFUL} rounds=3 participation=0.7"
    local = run_fedlocal(app, "local", overrides)
    engine = run_fedlocal(app, "engine", f"{overrides} runtime=flower runtime.supernodes=2")
    assert read_bits(engine / MODEL) == read_bits(local / MODEL)
    assert_same_rows(engine, local)


@pytest.mark.slow
@pytest.mark.integration
def test_the_engine_reports_an_error_of_a_hook_in_one_line(app):
    overrides = f"{RUN} evaluate.clients=false strategy=mine.Failing runtime=flower runtime.cpus=2"
    code, output = run_command(app, FEDLOCAL, *overrides.split())
    assert code != 0 and "Traceback" not in output
    assert "site 0 failed: in Failing.train, client 1, round 2: mine.py, line" in output


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:`verify=<str>`")
def test_a_deployment_with_rules_gives_the_bits_of_the_local_run(app, place, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    create_deployment(place / "d", ["127.0.0.1"], 2, port=8000, days=1)
    superlink, nodes = place / "d/superlink", [place / f"d/nodes/{k}" for k in (0, 1)]
    # One site has rules, and the other runs any app.
    set_rules(nodes[0], f"apps = ['{compute_app_hash(app)}']")
    set_rules(nodes[1], ANY_APP)

    def submit(name, overrides):
        words = "--folder", name, "--app", str(app), *overrides.split()
        return run_command(place, DEPLOY, "run", str(superlink), *words)

    with (
        LocalDeployment(place / "d", node_configs=[*map(get_default_node_folders, nodes)]),
        manage_runs_in_background(superlink),
    ):
        code, output = submit("global", f"{STATEFUL} rounds=2")
        assert code == 0, output
        code, output = submit("own", f"{KEEPING} rounds=2")
        assert code == 0, output
        code, output = submit("failing", f"{RUN} evaluate.clients=false strategy=mine.Failing")
        assert code == 1 and "in Failing.train, client 1, round 2: mine.py, line" in output

    local = run_fedlocal(app, "global", f"{STATEFUL} rounds=2")
    assert_same_rows(place / "global", local)
    for folder in (place / "global", *(node / "models/global" for node in nodes)):
        assert read_bits(folder / MODEL) == read_bits(local / MODEL)
    local = run_fedlocal(app, "own", f"{KEEPING} rounds=2")
    assert_same_rows(place / "own", local)
    own = nodes[0] / "models/own/0", nodes[0] / "models/own/1", nodes[1] / "models/own"
    for client, folder in enumerate(own):
        assert read_bits(folder / MODEL) == read_bits(
            local / CLIENT_MODELS / f"{client}.safetensors"
        )
    entries = map(json.loads, (nodes[0] / "audit.jsonl").read_text().splitlines())
    assert [entry["refusal"] for entry in entries] == [None] * 3
