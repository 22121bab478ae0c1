"""Commands add to the plan of a sweep, take values out of it, and find its project."""

import json
import shutil
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedlocal import read_rows, read_runs
from fedlocal.cli.sweeps.sweep import Sweep
from fedlocal.jobs.stored_settings import StoredRun
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.run_folders import digests

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

SMALL = ("model=logistic", "K=2", "H=1", "runtime=loop")
SWEEP = ("-m", *SMALL, "hydra.sweep.dir=s")
ONE_ROUND = (*SWEEP, "rounds=1")
TUNE = ("tune=lr", "tune_seeds=1")
MINE = """
from strategies import fedprox

def ours(lr, period, mu=0.1):
    return fedprox(lr=lr, period=period, mu=mu)
"""


@pytest.fixture
def mine(here, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (here / "mine.py").write_text(MINE)


def list_shown(*keys, folder="s"):
    return sorted(tuple(map(run.get_setting, keys)) for run in read_runs([Path(folder)]))


def count_runs():
    return len([*Path("s").glob("[0-9]*/summary.json")])


def list_evaluated(folder):
    return [row["round"] for row in read_rows(folder) if row["test_loss"] is not None]


def test_a_value_joins_a_default_and_leaves_without_its_folder(cli):
    assert cli(*ONE_ROUND).code == 0
    assert "adds 3, reuses 1 and extends 0" in cli("resume=s", "seed=1", "lr=0.1,0.3").out
    assert cli("resume=s", "without.lr=1e-1").code == 0
    assert list_shown("lr", "seed") == [("0.3", "0"), ("0.3", "1")] and count_runs() == 4
    assert "adds 0, reuses 4" in cli("resume=s", "lr=0.1").out


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ("resume=s without.lr=7", "no such value, but 0.1,0.3"),
        ("resume=s without.lr=0.1,0.3", "would leave no job"),
        ("resume=s without.strategy.mu=0.5", "without a value"),
        ("resume=s hydra/sweeper=optuna", "holds a grid"),
        ("resume=s --cfg job", "resume=SWEEP/NUMBER"),
        ("resume=s seed=range(300000)", "the limit is 1,000,000"),
        ("resume=s tune=lr tune_seeds=1000000", "with tune_seeds=1000000"),
        ("-m without.lr=0.1 hydra.sweep.dir=s", "give it with resume="),
    ],
)
def test_a_refused_command_changes_nothing(cli, given, words):
    assert cli(*ONE_ROUND, "lr=0.1,0.3", "strategy=fedavg,fedprox", "strategy.mu=0.5").code == 0
    before = digests(Path("s"))
    assert words in cli(*given.split()).refused and digests(Path("s")) == before


def test_a_key_that_comes_with_its_option_has_no_default_job_and_leaves_with_it(cli):
    assert cli(*ONE_ROUND, "strategy=fedavg").code == 0
    assert cli("resume=s", "strategy=fedprox", "strategy.mu=0.5").code == 0
    assert list_shown("strategy", "strategy.mu") == [("fedavg", ""), ("fedprox", "0.5")]
    assert cli("resume=s", "without.strategy=fedprox").code == 0
    assert list_shown("strategy") == [("fedavg",)]


def test_a_later_value_joins_the_blocks_that_use_its_key(cli):
    assert cli(*ONE_ROUND, "strategy=fedavg", "K=3").code == 0
    assert cli(*ONE_ROUND, "strategy=fedprox", "strategy.mu=0.5").code == 0
    assert cli("resume=s", "strategy.mu=1", "seed=1").code == 0
    cells = ("fedavg", "3", ""), ("fedprox", "2", "0.5"), ("fedprox", "2", "1")
    expected = [(*cell, seed) for cell in cells for seed in "01"]
    assert list_shown("strategy", "K", "strategy.mu", "seed") == expected


def test_keys_that_may_change_replace_their_values(cli):
    assert cli(*ONE_ROUND, "seed=0,1", "checkpoint.every=1").code == 0
    assert "adds 1, reuses 2" in cli("resume=s", "checkpoint.every=2", "seed=2", "device=auto").out
    assert "adds 0, reuses 3" in cli("resume=s", "without.checkpoint.every=2").out
    assert count_runs() == 3


def test_a_selected_round_is_computed_for_all_runs(cli):
    assert cli(*SWEEP, "rounds=3", "dataset.validation_fraction=0.2").code == 0
    assert cli("resume=s", "seed=1", "checkpoint.best=validation_loss").code == 0
    assert list_shown("checkpoint.best") == [("validation_loss",)] * 2


def test_the_default_of_a_function_equals_the_stated_value(cli, mine):
    assert cli(*ONE_ROUND, "strategy=mine.ours").code == 0
    assert "adds 1, reuses 1" in cli("resume=s", "strategy.mu=0.5,0.1").out
    assert pd.read_csv("s/groups.csv")["strategy.mu"].tolist() == [0.1, 0.5]


def test_a_further_tuned_key_reuses_the_runs_of_its_present_value(cli, mine):
    assert cli(*SWEEP, "rounds=2", "strategy=fedavg,mine.ours", "lr=0.01,0.3", *TUNE).code == 0
    outcome = cli("resume=s", "strategy.mu=0.1,1", "tune=strategy.mu")
    assert outcome.code == 0 and "adds 2, reuses 4 and extends 0" in outcome.out
    record = json.loads(Path("s/tuning.json").read_text())
    assert record["keys"] == ["lr", "strategy.mu"]
    assert [len(cell["choice"]["trials"]) for cell in record["cells"]] == [2, 4]
    assert "strategy.mu=1 " in outcome.out and "the lr and mu with" in outcome.out
    assert pd.read_csv("s/groups.csv")["strategy.mu"].tolist()[1] == 0.1


def test_a_later_target_chooses_again_from_the_stored_curves(cli):
    assert cli(*SWEEP, "rounds=30", "partition=iid", "lr=0.03,1", *TUNE).code == 0
    before = Path("s/1/metrics.csv").read_bytes()
    outcome = cli("resume=s", "goal.target=0.5", "seed=1")
    assert outcome.code == 0 and "adds 0, reuses 2 and extends 0" in outcome.out
    (cell,) = json.loads(Path("s/tuning.json").read_text())["cells"]
    rows = read_rows(Path("s/1"))
    reached = next(row["sim_seconds"] for row in rows if row["validation_accuracy"] >= 0.5)
    assert cell["choice"]["trials"][1]["seconds"] == reached < rows[-1]["sim_seconds"]
    assert [run.summary["round"] for run in read_runs([Path("s")])] == [30, 30]
    assert Path("s/1/metrics.csv").read_bytes() == before
    assert cli("resume=s", "without.goal.target=0.5").code == 0
    (cell,) = json.loads(Path("s/tuning.json").read_text())["cells"]
    assert cell["choice"]["criterion"]["target"] is None


def test_a_cell_of_two_commands_has_the_seeds_of_both(cli):
    assert cli(*SWEEP, "rounds=3", "lr=0.001,0.003", "seed=0,1", *TUNE).code == 0
    assert cli(*SWEEP, "rounds=3", "lr=0.1,0.3", "seed=2", "batch_size=32", *TUNE).code == 0
    assert list_shown("lr", "seed") == [("0.3", seed) for seed in "012"]


def test_a_reference_to_a_tuned_key_is_another_cell_than_its_default(cli):
    assert cli(*ONE_ROUND, "lr=0.01,0.3", "clip_norm=0.1,'${lr}'", *TUNE).code == 0
    assert len(json.loads(Path("s/tuning.json").read_text())["cells"]) == 2


def test_candidates_of_an_edited_option_file_are_not_compared(cli):
    Path("own/experiment").mkdir(parents=True)
    (file := Path("own/experiment/e.yaml")).write_text("# @package _global_\nbatch_size: 8\n")
    given = *ONE_ROUND, "--config-dir=own", "experiment=e", *TUNE
    assert cli(*given, "lr=0.01,0.1").code == 0
    file.write_text("# @package _global_\nbatch_size: 4\n")
    outcome = cli("resume=s", "lr=0.3")
    assert "differ in more than the tuned keys: batch_size is not 4 in s/0, s/1" in outcome.err
    assert cli(*given, "lr=0.01,0.1,0.3").code == 0 and list_shown("batch_size") == [("4",)]


def test_a_longer_length_keeps_the_evaluations_of_the_first_also_in_new_jobs(cli):
    # Evaluations cost more than such rounds, so a run of 60 has 20.
    assert cli(*SWEEP, "steps=60", "batch_size=1").code == 0
    first = Path("s/0/summary.json").read_bytes()
    assert "adds 2, reuses 1 and extends 1" in cli("resume=s", "steps=120", "seed=1").out
    runs = {(run.summary["round"], run.seed): run.folder for run in read_runs([Path("s")])}
    assert (runs[60, 0] / "summary.json").read_bytes() == first
    assert len(runs) == 4 and runs[120, 0].name == "0"
    assert all(list_evaluated(x) == [*range(3, key[0] + 1, 3)] for key, x in runs.items())


def test_a_much_longer_length_has_its_own_evaluations(cli):
    assert cli(*SWEEP, "steps=4", "batch_size=1").code == 0
    assert "adds 1, reuses 1 and extends 0" in cli("resume=s", "steps=200").out
    assert len(list_evaluated(Path("s/1"))) == 20


def test_a_run_that_ends_between_two_evaluations_is_not_extended(cli):
    assert cli(*SWEEP, "rounds=4", "evaluate.every=3").code == 0
    assert cli("resume=s", "rounds=8").code == 0
    assert [list_evaluated(Path("s", x)) for x in "01"] == [[3, 4], [3, 6, 8]]


def test_the_default_length_is_not_added_again_and_another_unit_is(cli):
    assert cli(*SWEEP, "H=500", "dataset=quadratic", "lr=0.001").code == 0
    assert "adds 0, reuses 1 and extends 0" in cli("resume=s", "steps=1000").out
    assert "adds 0, reuses 1 and extends 1" in cli("resume=s", "rounds=3").out
    assert sorted(run.summary["round"] for run in read_runs([Path("s")])) == [2, 3]


@pytest.mark.parametrize("length", [[], ["steps=1000"]])
def test_a_job_that_was_extended_alone_does_not_stand_in(cli, length):
    assert cli(*SWEEP, "H=500", *length, "dataset=quadratic", "lr=0.001").code == 0
    assert cli("resume=s/0", "rounds=3").code == 0
    assert "adds 1, reuses 0" in cli("resume=s").out
    assert [run.summary["round"] for run in read_runs([Path("s")])] == [2]


@pytest.mark.parametrize("second", ["lr", "strategy.mu"])
def test_planning_composes_each_job_a_few_times(cli, mine, monkeypatch, second):
    def list_values(first):
        return f"{second}={','.join(str(first + at / 100) for at in range(12))}"

    assert cli(*ONE_ROUND, "strategy=mine.ours", list_values(0.1)).code == 0
    calls = []
    monkeypatch.setattr("fedlocal.cli.sweeps.launch.launch_jobs", lambda *_: None)
    monkeypatch.setattr(StoredRun, "list_changes", lambda *given: calls.append(given) or ["lr"])
    compose = Sweep.compose_job
    monkeypatch.setattr(Sweep, "compose_job", lambda *x: calls.append(x) or compose(*x))
    assert "adds 12, reuses 12" in cli(*ONE_ROUND, "strategy=mine.ours", list_values(0.5)).out
    assert len(calls) <= 2 * 24


def write_data(seed):
    x = np.random.default_rng(seed).normal(size=(40, 2))
    np.savez("data.npz", x_train=x, y_train=(x[:, 0] > 0).astype(int))


@pytest.fixture
def project(cli, here, monkeypatch):
    """Enter a project with data, and return a function that starts its sweep in a folder."""
    (here / "original").mkdir()
    monkeypatch.chdir(here / "original")
    write_data(0)
    given = *SMALL, "rounds=1", "dataset=npz", "dataset.path=data.npz", "partition=iid"
    return lambda *place: cli(*given, *place).code


@pytest.mark.parametrize("place", [("-m", "hydra.sweep.dir=out/s"), ("hydra.run.dir=out/s",)])
@pytest.mark.parametrize("is_inside", [True, False])
def test_a_copied_project_reads_its_own_data(cli, here, monkeypatch, project, place, is_inside):
    assert project(*place) == 0
    shutil.copytree(here / "original", here / "copy")
    monkeypatch.chdir(here / "copy")
    write_data(1)
    monkeypatch.chdir(here / "copy" if is_inside else here)
    outcome = cli(f"resume={here}/copy/out/s")
    assert outcome.code == 2 and "other data" in outcome.err
    assert is_inside != (f"code and data come from {here / 'copy'}" in outcome.err)


@pytest.mark.parametrize("folder", ["s", "../outside/s"])
def test_a_sweep_outside_takes_a_working_directory_that_fits(
    cli, here, monkeypatch, project, folder
):
    assert project("-m", f"hydra.sweep.dir={folder}") == 0
    (here / "elsewhere").mkdir()
    Path(folder).rename(moved := here / "elsewhere/s")
    monkeypatch.chdir(here / "elsewhere")
    assert "here data.npz is missing or different" in cli("resume=s").refused
    (here / "other").mkdir()
    monkeypatch.chdir(here / "other")
    write_data(1)
    assert "give the command in that project" in cli(f"resume={moved}").refused
    assert project("-m", f"hydra.sweep.dir={moved}") == 2
    write_data(0)
    (here / "original/data.npz").unlink()
    assert cli(f"resume={moved}", "seed=1").code == 0


def test_a_copied_project_reads_its_own_option_files(cli, here, monkeypatch, project):
    Path("own/experiment").mkdir(parents=True)
    Path("own/experiment/e.yaml").write_text("# @package _global_\nlr: 0.2\n")
    place = "-m", "hydra.sweep.dir=s", "experiment=e"
    assert project(*place, f"--config-dir={here}/original/own") == 0
    shutil.copytree(here / "original", here / "copy")
    shutil.rmtree("own")
    monkeypatch.chdir(here / "copy")
    assert cli("resume=s", "seed=1").code == 0 and list_shown("lr") == [("0.2",)] * 2


def forget_plan():
    """Leave the folder as a release without plans did."""
    Path("s/plan.json").unlink()


def test_a_sweep_without_a_plan_keeps_the_runs_of_its_earlier_commands(cli):
    assert cli(*ONE_ROUND, "strategy=fedavg,vrl_sgd", "seed=0,1").code == 0
    assert cli(*ONE_ROUND, "strategy=scaffold", "seed=0").code == 0
    before = list_shown("strategy", "seed")
    forget_plan()
    assert list_shown("strategy", "seed") == before
    assert "adds 0, reuses 5" in cli("resume=s").out and list_shown("strategy", "seed") == before
    assert "adds 3, reuses 5" in cli("resume=s", "seed=2").out


def test_a_tuned_sweep_without_a_plan_chooses_from_all_its_tuning_runs(cli):
    given = *SWEEP, "rounds=3", *TUNE
    assert cli(*given, "strategy=fedavg,vrl_sgd", "lr=0.03,0.3").code == 0
    assert cli("resume=s", "lr=0.001,0.01", "without.lr=0.03,0.3").code == 0
    record = Path("s/multirun.yaml")
    record.write_text(record.read_text().replace("strategy=fedavg,vrl_sgd", "strategy=vrl_sgd"))
    forget_plan()
    assert all(float(lr) < 0.03 for (lr,) in list_shown("lr"))
    runs = count_runs()
    assert cli("resume=s").code == 0 and count_runs() == runs
    assert list_shown("strategy", "lr") == [("fedavg", "0.3"), ("vrl_sgd", "0.3")]
