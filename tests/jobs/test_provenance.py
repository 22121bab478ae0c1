"""Runs resume after `git pull` in an editable install, whose metadata keep their version."""

# ruff: noqa: F811 - imported fixtures

import contextlib
import importlib.metadata
import json
import shutil
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import pandas as pd
import pytest
import torch

import fedlocal
from fedlocal import read_rows
from fedlocal.jobs import provenance
from fedlocal.migrations.results import add_later_settings
from fedlocal.report.command import main as report
from fedlocal.runs.callbacks import StopAtSignal
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint, save_checkpoint
from fedlocal.utils import source_code
from strategies import fedavg
from tests.released.stored import (
    PRIVATE_LENGTH,
    SIMULATE_PRIVATE,
)
from tests.support.paths import ROOT
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture
from tests.support.versions import (
    as_written_by,
    clone,  # noqa: F401
)

pytestmark = pytest.mark.extended

RUN = "model=logistic K=2 H=1 rounds=1 checkpoint.keep=true hydra.run.dir=run".split()


def test_the_source_has_the_version_of_the_project():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert fedlocal.__version__ == project["version"]


@pytest.fixture
def stale_metadata(monkeypatch):
    def version(name):
        return "0.4.0" if name == "fedlocal" else importlib.metadata.version(name)

    monkeypatch.setattr(provenance, "version", version)
    provenance._read_versions.cache_clear()
    yield
    provenance._read_versions.cache_clear()


@pytest.mark.parametrize(("version", "number"), [("0.4.0", 4), (fedlocal.__version__, 3)])
def test_a_run_of_an_earlier_release_resumes(cli, here, stale_metadata, version, number):
    assert cli(*RUN).code == 0
    as_written_by(here / "run", version, number)
    outcome = cli("resume=run", "rounds=2")
    assert outcome.code == 0, outcome.err
    summary = json.loads((here / "run/summary.json").read_text())
    assert (summary["round"], summary["versions"]["fedlocal"]) == (2, fedlocal.__version__)


def kill_after(round_number, monkeypatch, call):
    def on_round(self, run):
        if run.round == round_number:
            raise SystemExit(137)

    with monkeypatch.context() as patch:
        patch.setattr(StopAtSignal, "on_round", on_round)
        with contextlib.suppress(SystemExit):
            call()


def read_summary(folder):
    return json.loads(Path(folder, "summary.json").read_text())


@pytest.mark.parametrize("has_git", [True, False])
def test_a_run_resumes_under_a_later_commit_of_its_version(cli, clone, has_git):
    assert cli(*RUN).code == 0 and cli(*RUN, "rounds=3", "hydra.run.dir=whole").code == 0
    origin = provenance.load_origin(Path("run"))
    del origin.config["partition"]["self_balancing"]
    provenance.save_origin(Path("run"), origin)
    before = source_code.get_version_with_source_hash()
    if has_git:
        clone.pull()
    else:
        shutil.rmtree(clone.home / ".git")
        clone.edit()
    assert "holds another run: lr: " in cli(*RUN, "rounds=3", "lr=0.7").refused
    outcome = cli("resume=run", "rounds=3")
    now = source_code.get_version_with_source_hash()
    assert before != now and f"fedlocal {before} and is resumed with {now}" in outcome.err
    assert read_summary("run")["params_sha256"] == read_summary("whole")["params_sha256"]


def test_a_model_that_cannot_be_compared_is_named(cli, clone):
    assert cli(*RUN).code == 0
    clone.pull()
    assert "cannot be shown" not in cli("resume=run", "rounds=2").err
    # As if the commit described a component differently, or a file of word vectors had changed.
    saved = load_checkpoint(Path("run/checkpoint"), torch.device("cpu"))
    save_checkpoint(
        Path("run/checkpoint"), saved._replace(identity=saved.identity._replace(run="0"))
    )
    clone.pull()
    outcome = cli("resume=run", "rounds=3")
    assert outcome.code == 0 and "cannot be shown to be unchanged" in outcome.err


@pytest.mark.parametrize("name", ["fedlocal/server.py", "strategies/my method.py"])
def test_an_edit_that_git_shows_stays_refused(cli, clone, name):
    assert cli(*RUN).code == 0
    clone.pull()
    clone.edit(name)
    assert f"run of other code: {name}; checkpoint" in cli("resume=run", "rounds=2").refused


def test_an_edit_of_a_method_in_a_clone_concerns_only_its_jobs(cli, clone):
    for package in ("strategies", "partitions"):
        shutil.copytree(ROOT / package, clone.home / package, dirs_exist_ok=True)
    clone.pull()
    sweep = *RUN[:4], "strategy=fedavg,hierarchical_fedavg,vrl_sgd", "hydra.sweep.dir=s"
    assert cli("-m", *sweep, "seed=0").code == 0
    clone.edit("partitions/shards.py")
    assert cli("resume=s").code == 0
    clone.edit("strategies/vrl_sgd.py")
    assert "s/2 holds a run of other code: strategies/vrl_sgd.py;" in cli("resume=s").refused
    assert cli("-m", *sweep[:-1], "seed=1", "hydra.sweep.dir=t").code == 0
    report(["s", "t", "--out", "both"])
    assert pd.read_csv("both/groups.csv").strategy.value_counts().to_dict() == {
        "vrl_sgd": 2, "fedavg": 1, "hierarchical_fedavg": 1,
    }  # fmt: skip
    # The hierarchical method imports this file.
    clone.edit("strategies/fedavg.py")
    assert "jobs 0, 1 in t" in cli("resume=t").err


def test_an_edit_from_before_the_run_does_not_stop_it(cli, clone):
    clone.pull()
    clone.edit("strategies/mine.py")
    assert cli(*RUN).code == 0
    clone.edit()
    clone.git("commit", "--all", "--message=Change the server again")
    assert cli("resume=run", "rounds=2").code == 0


@pytest.mark.slow
def test_an_edit_of_a_users_package_with_our_name_is_refused_and_no_upgrade(here):
    def run(*arguments):
        command = [sys.executable, "-m", "fedlocal", *arguments]
        return subprocess.run(command, capture_output=True, text=True)

    (here / "strategies").mkdir()
    (here / "strategies/__init__.py").touch()
    file = here / "strategies/mine.py"
    file.write_text("import fedlocal\n\nclass Mine(fedlocal.Method):\n    scale = 1\n")
    assert run(*RUN, "strategy=strategies.mine.Mine").returncode == 0
    file.write_text(file.read_text().replace("1", "2"))
    assert "other code: strategies/mine.py;" in run("resume=run", "rounds=2").stderr
    resumed = run("resume=run", "rounds=2", "checkpoint.strict=false")
    assert resumed.returncode == 0 and "was started with fedlocal" not in resumed.stderr


def test_reports_give_a_run_of_this_format_the_settings_that_it_lacks(cli):
    assert cli(*RUN).code == 0
    summary = read_summary("run")
    del summary["config"]["partition"]["self_balancing"]
    assert add_later_settings(summary)["partition"]["self_balancing"] is False
    summary["overrides"].append("~partition.self_balancing")
    assert "self_balancing" not in add_later_settings(summary)["partition"]


def test_reports_give_a_class_that_a_users_file_names_by_its_module_its_public_name():
    summary = {"config": {"loss": {"_target_": "fedlocal.objective.losses.CrossEntropy"}}}
    assert add_later_settings(summary) == {"loss": {"_target_": "fedlocal.CrossEntropy"}}


@pytest.mark.parametrize(
    ("killed", "is_pulled"),
    [(2, True), (6, True), (2, False), pytest.param(6, False, marks=pytest.mark.slow)],
)
def test_a_private_run_restarts_under_another_commit(cli, clone, monkeypatch, killed, is_pulled):
    pytest.importorskip("dp_accounting")
    given = f"{PRIVATE_LENGTH} privacy=client privacy.noise=2 hydra.run.dir=run".split()
    kill_after(killed, monkeypatch, lambda: cli(*given))
    lost = read_rows(Path("run"))[killed - 1]["train_loss"]
    if is_pulled:
        clone.pull()
    assert cli("resume=run").code == 0
    # Before the first checkpoint, the key is lost.
    is_restarted = is_pulled or killed < 4
    assert read_summary("run")["privacy"].get("rounds_charged_twice", 0) == 4 * is_restarted
    assert (read_rows(Path("run"))[killed - 1]["train_loss"] != lost) is is_restarted


@pytest.mark.parametrize("change", ["pull", "edit", None])
def test_a_private_call_restarts_after_any_change_of_the_code(here, clone, monkeypatch, change):
    pytest.importorskip("dp_accounting")
    space = {}
    exec(SIMULATE_PRIVATE, space)
    kill_after(6, monkeypatch, lambda: space["simulate"]("run"))
    shutil.copytree("run", "whole")
    whole = space["simulate"]("whole")
    if change:
        getattr(clone, change)()
    result = space["simulate"]("run")
    assert result.privacy.get("rounds_charged_twice", 0) == (4 if change else 0)
    assert (result.history[5]["train_loss"] == whole.history[5]["train_loss"]) is (change is None)


def test_a_call_says_whether_its_settings_were_compared(here, clone, capsys, monkeypatch):
    model, clients = torch.nn.Linear(2, 2), [(torch.eye(2), torch.arange(2))] * 2

    def simulate(lr, rounds):
        fedlocal.simulate(model, clients, fedavg(lr, 1), rounds, device="cpu", resume="run")
        return capsys.readouterr().err

    simulate(0.1, 1)
    clone.edit()
    with pytest.raises(ValueError, match=r"strategy\.inner\.lr: 0\.1 -> 0\.2"):
        simulate(0.2, 2)
    clone.pull()
    assert "its data are the same, and so are its method and settings" in simulate(0.1, 2)
    clone.pull()
    with pytest.raises(ValueError, match=r"another run: strategy\.inner\.lr: 0\.1 -> 0\.2; use"):
        simulate(0.2, 3)
    # Imitate a commit that moves a component.
    monkeypatch.setattr(type(fedavg(0.1, 1).inner), "__module__", "fedlocal.slots.inner.sgd")
    assert "but not all of its settings can be compared" in simulate(0.1, 3)


def test_code_that_changed_after_its_import_equals_no_other_code(clone, monkeypatch):
    monkeypatch.setattr(source_code, "IMPORTED_AT", time.time_ns() - 10**10)
    stale = source_code.get_version_with_source_hash()
    # A new process imports the changed files.
    monkeypatch.setattr(source_code, "IMPORTED_AT", time.time_ns())
    clone.forget()
    assert (fresh := source_code.get_version_with_source_hash()) != stale
    monkeypatch.setattr(source_code, "IMPORTED_AT", time.time_ns())
    clone.forget()
    assert source_code.get_version_with_source_hash() == fresh
