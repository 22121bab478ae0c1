"""A site's rules, the hash of an app, and the replies and the audit log of a node with rules."""

import json
import os
import re
import subprocess
import sys

import pytest
from flwr.app import ConfigRecord, Context, Message, RecordDict

from fedlocal.flower.deploy.allow.admission import (
    CLIENT_TASK,
    SECURE_AGGREGATION_KEY,
    Bundle,
    Task,
    check_task_allowed,
    run_client_app_if_allowed,
)
from fedlocal.flower.deploy.allow.rules import (
    NotAllowed,
    SiteAllowlist,
    build_bundle,
    compute_app_hash,
    load_site_allowlist,
)
from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.flower.deploy.superlink_and_supernode import build_supernode_program
from fedlocal.flower.host.flower_internals import use_server_identity
from fedlocal.flower.protocol.refusals import (
    RUN_MISMATCH,
    STALE_MODEL,
    decode_refusal,
    encode_refusal,
)
from tests.support.deploy.rules import ANY_APP, set_rules

ECHO = """
from flwr.app import ConfigRecord, Message, RecordDict

def app(message, context):
    assert context.run_config.get("width") != 0, "too narrow"
    return Message(RecordDict({"node": ConfigRecord(context.node_config)}), reply_to=message)
"""
PROJECT = """
[tool.flwr.app]
components = {serverapp = "echo_app:app", clientapp = "echo_app:app"}
config = {width = 1, nodes = ""}
"""


class Site:
    """A node's folder, and an app that replies with the node's configuration."""

    def __init__(self, folder):
        self.folder, self.source, self.log = folder, folder / "source", folder / "audit.jsonl"
        self.source.mkdir()
        (self.source / "echo_app.py").write_text(ECHO)
        (self.source / "pyproject.toml").write_text(PROJECT)
        self.bundle = Bundle(build_bundle(self.source))
        self.allow()

    def allow(self, more=""):
        (self.folder / "node.toml").write_text(f"[allow]\napps = ['{self.bundle.hash}']\n{more}")

    def ask(self, overrides=None, run=1, **config):
        records = {} if overrides is None else {"pact": ConfigRecord({"overrides": overrides})}
        with use_server_identity(run):
            message = Message(RecordDict(records), 9, "query")
        context = Context(run, 9, {"site-name": "north"}, RecordDict(), config)
        return run_client_app_if_allowed(
            self.folder, CLIENT_TASK, self.bundle.content, message, context
        )


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield Site(tmp_path)
    sys.modules.pop("echo_app", None)


def test_the_launcher_gets_the_folder_only_of_a_node_with_rules(deployment):
    node = deployment / "nodes/0"
    set_rules(node, ANY_APP)
    before = build_supernode_program(node, load_node_settings(node), 9000).command
    assert load_site_allowlist(node) is None and before[-3:] == [
        "--isolation",
        "process",
        "--launcher",
    ]
    set_rules(node, f"apps = ['{'A' * 64}']\nscores = true\nsettings = ['a.b']")
    assert load_site_allowlist(node) == SiteAllowlist(
        frozenset({"a" * 64}), False, True, frozenset({"a.b"})
    )
    after = build_supernode_program(node, load_node_settings(node), 9000).command
    assert after == [*before, str(node)]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("[allow]", "needs apps"),
        (f"[allow]\n{ANY_APP}\nleast_rows = 5", "can ignore least_rows"),
        ("allow = true", "must be a section"),
        ("[allow]\napp = []", "has no key app;"),
        ("[allow]\napps = ['07ffab92']", "64 hexadecimal digits"),
        (f"[allow]\napps = '{'a' * 64}'", "must be a list"),
        ("[allow]\napps = []\nscores = 'no'", "must be true or false"),
        ("[allow]\napps = []\nsettings = ['hydra.searchpath']", "got 'hydra.searchpath'"),
        ("[allow]\napps = []\nsettings = ['model._target_']", "got 'model._target_'"),
        ("[Allow]", "Allow has no effect"),
        ("[alow]", "alow has no effect"),
        ("[policy]\napps = []", "policy.apps has no effect"),
        ("[node-config]\nsecure-aggregation = true\n[allow]\napps = []", "tion has no effect"),
        ("[node-config]\napps = []", "apps has no effect"),
        ("secure_aggregation = true\n[allow]\napps = []", "secure_aggregation has no effect"),
    ],
)
def test_invalid_rules(tmp_path, text, error):
    (tmp_path / "node.toml").write_text(text)
    with pytest.raises(ValueError, match=f"node.toml: .*{re.escape(error)}"):
        load_site_allowlist(tmp_path)


def test_an_apps_own_setting_may_be_named_like_a_rule(tmp_path, capsys):
    (tmp_path / "node.toml").write_text(
        f"[allow]\n{ANY_APP}\n[node-config]\nsecure-aggregation = true"
    )
    assert (
        load_site_allowlist(tmp_path) is None
        and "has no effect as a rule" in capsys.readouterr().err
    )


def test_the_default_app_keeps_its_hash():
    """With another hash, every site would have to change its rules."""
    assert (
        compute_app_hash(None) == "07ffab929e6930a978010a347a23be8610633da392e273013e3aaa4f56d9007d"
    )


@pytest.mark.extended
def test_a_hash_depends_on_contents_only(site):
    file = site.source.rename(site.folder / "moved") / "echo_app.py"
    os.utime(file, (1e9, 1e9))
    file.chmod(0o700)
    assert compute_app_hash(file.parent) == site.bundle.hash
    file.write_text(ECHO + "\n")
    assert compute_app_hash(file.parent) != site.bundle.hash


def test_an_app_learns_the_present_rules(site):
    assert site.ask().content["node"]["allows-scores"] is False
    site.allow("scores = true")
    told = site.ask().content["node"]
    assert told["allows-scores"] is True and told["requires-secure-aggregation"] is False


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("[allow]\napps = []", "is not listed"),
        (f"[allow]\n{ANY_APP}", "were lifted"),
        ("", "cannot be read"),
        ("[", "cannot be read"),
    ],
)
def test_a_refused_app_is_not_unpacked(site, text, reason):
    (site.folder / "node.toml").write_text(text)
    assert reason in site.ask().error.reason
    content = site.ask("K=2").content
    cause, told = decode_refusal(content)
    assert cause == RUN_MISMATCH and reason in told and content["sender"]["site"] == "north"
    assert not (site.folder / "allowed-apps").exists() and reason in site.log.read_text()


def test_the_run_configuration(site):
    assert site.ask(width=1, folder="/srv/run", sites="north").has_content()
    assert "allow.settings: width=2 is not accepted" in site.ask(width=2).error.reason
    site.allow("settings = ['width', 'nodes', 'keys']")
    assert site.ask(width=2).has_content()
    assert site.ask(nodes="x").has_error() and site.ask(keys="x").has_error()
    assert site.ask(width=0).error.reason == "AssertionError: too narrow"


def test_secure_aggregation_is_required(site):
    task = Task(CLIENT_TASK, 1, Bundle(build_bundle(None)), {}, f"{SECURE_AGGREGATION_KEY}=true")
    rules = SiteAllowlist(frozenset({task.bundle.hash, site.bundle.hash}), secure_aggregation=True)
    check_task_allowed(task, rules)
    for line in (
        None,
        "K=3",
        f"{SECURE_AGGREGATION_KEY}=1",
        f"{SECURE_AGGREGATION_KEY}=true ++{SECURE_AGGREGATION_KEY}=false",
    ):
        with pytest.raises(NotAllowed, match=r"allow\.secure_aggregation: the run needs"):
            check_task_allowed(task._replace(overrides=line), rules)
    with pytest.raises(NotAllowed, match=r"allow\.secure_aggregation: only the ClientApp"):
        check_task_allowed(task._replace(bundle=site.bundle), rules)


@pytest.mark.extended
def test_the_log_has_a_line_for_each_change(site):
    asked = [("K=2", 1), ("K=2", 2), ("spill=x", 1), ("K=2", 1)]
    for overrides, run in [*asked[:2], *asked, asked[-1]]:
        site.ask(overrides, run)
    entries = [*map(json.loads, site.log.read_text().splitlines())]
    assert [(entry["overrides"], int(entry["run"])) for entry in entries] == asked
    assert entries[0]["app"] == site.bundle.hash and entries[0]["time"].endswith("+00:00")
    assert site.log.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    ("cause", "logged"), [(RUN_MISMATCH, [None, "no scores"]), (STALE_MODEL, [None])]
)
def test_the_log_has_the_refusals_of_an_allowed_app(site, monkeypatch, cause, logged):
    def refusing(message, context):
        return Message(encode_refusal(cause, "no scores"), reply_to=message)

    monkeypatch.setattr(Bundle, "load", lambda *_: refusing)
    assert decode_refusal(site.ask("K=2").content) == (cause, "no scores")
    assert [json.loads(line)["refusal"] for line in site.log.read_text().splitlines()] == logged


def test_the_log_continues_after_a_cut_line(site):
    site.log.write_text('{"time')
    site.ask()
    cut, whole = site.log.read_text().splitlines()
    assert cut == '{"time' and json.loads(whole)["refusal"] is None


def test_nothing_runs_without_the_log(site):
    site.log.mkdir()
    assert "the audit log cannot be written" in site.ask().error.reason
    assert "echo_app" not in sys.modules


@pytest.mark.extended
def test_the_launcher_needs_no_torch_and_ends_without_its_parent():
    code = """
import sys
from fedlocal.flower.deploy.allow.launcher import serve_tasks_without_allowlist, serve_allowed_tasks
serve_tasks_without_allowlist("127.0.0.1:1", parent_pid=-1)
serve_allowed_tasks(None, "127.0.0.1:1", parent_pid=-1)
assert "torch" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


def test_a_node_setting_outside_its_table_is_named(tmp_path, capsys):
    text = 'superlink = "a:1"\ndata = "x.csv"\n[node-config]\nstate = "s"\n[node_config]\nmine = 1'
    (tmp_path / "node.toml").write_text(text)
    assert [*load_node_settings(tmp_path).node_config] == ["state"]
    first, second = capsys.readouterr().err.splitlines()
    assert "data has no effect" in first and "node_config.mine has no effect" in second
