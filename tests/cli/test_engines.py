"""Sweeps on the engines that Hydra has: local processes, Slurm (its local executor), Optuna.

The first two start processes that each import torch, which takes longer than all that they do; so
they are slow tests.
"""

import csv
import json
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

QUICK = ("dataset=quadratic", "K=2", "H=2", "rounds=3")


def losses(folder: Path) -> dict[str, str]:
    with (folder / "summary.csv").open(newline="") as file:
        return {row["run"]: row["train_loss"] for row in csv.DictReader(file)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher",
    [
        ("hydra/launcher=joblib", "hydra.launcher.n_jobs=2"),
        ("hydra/launcher=submitit_local", "hydra.launcher.timeout_min=5"),
    ],
)
def test_jobs_in_other_processes_give_what_they_give_in_this_one(shell, here, launcher):
    sweep = ("-m", *QUICK, "lr=0.1,-1,0.05")
    assert shell(*sweep, "hydra.sweep.dir=here").code == 2
    outcome = shell(*sweep, *launcher, "hydra.sweep.dir=there")
    # A job that fails elsewhere is told of here as well.
    assert outcome.code == 2, outcome.err
    for name in ("here", "there"):
        (line,) = (here / name / "failed.txt").read_text().splitlines()
        assert line == "2 in job 1 (lr=-1): lr must be positive, got -1.0; for example lr=0.1"
    assert losses(here / "here") == losses(here / "there")
    assert set(losses(here / "there")) == {"0", "2"}
    # On the same engine again, with nothing left but the failed one.
    again = shell("resume=there")
    assert again.code == 2, again.err
    assert losses(here / "there") == losses(here / "here")


SEARCH = (
    "-m", "dataset=synthetic", *QUICK[1:], "hydra/sweeper=optuna", "hydra.sweeper.n_jobs=1",
    "hydra.sweeper.n_trials=3", "hydra.sweeper.sampler.seed=1", "goal.metric=test_loss",
    "lr=interval(0.001,0.5)", "H=choice(1,4)",
)  # fmt: skip


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_a_search_for_accuracy_takes_a_diverged_run_for_a_bad_one(cli, here):
    from omegaconf import OmegaConf

    given = (*SEARCH[:-3], "goal.metric=test_accuracy", "lr=choice(0.1,1e30)")
    assert cli(*given, "hydra.sweep.dir=search").code == 0
    found = OmegaConf.load(here / "search/optimization_results.yaml")
    diverged = {
        (summary := json.loads(file.read_text()))["config"]["lr"]: summary["diverged"]
        for file in here.glob("search/*/summary.json")
    }
    assert diverged == {0.1: False, 1e30: True} and found.best_params.lr == 0.1


# The sweeper still takes the Optuna of the time before SQLAlchemy 2, which says so.
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_a_search_finds_the_best_of_its_trials_and_goes_on_after_a_stop(cli, here):
    from omegaconf import OmegaConf

    assert cli(*SEARCH, "hydra.sweep.dir=search").code == 0
    found = OmegaConf.load(here / "search/optimization_results.yaml")
    by_job = {
        job: json.loads((here / f"search/{job}/summary.json").read_text()) for job in range(3)
    }
    best = min(by_job.values(), key=lambda summary: summary["test_loss"])
    assert found.best_value == best["test_loss"]
    assert found.best_params.lr == best["config"]["lr"]
    # As if the last had never run: the others are not run again, and propose the same.
    (here / "search/2/summary.json").unlink()
    outcome = cli(*SEARCH, "hydra.sweep.dir=search")
    assert outcome.out.count("(finished before)") == 2
    assert OmegaConf.load(here / "search/optimization_results.yaml") == found


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@pytest.mark.parametrize(
    "space",
    [
        ("lr=choice(0.1,-1)",),
        ("strategy=choice(local_sgd,scaffold)", "strategy.average_shift=null"),
    ],
)
def test_a_search_goes_on_after_a_refused_first_trial(cli, here, space):
    outcome = cli(*SEARCH[:-2], *space, "hydra.sweep.dir=search")
    assert outcome.code == 2 and "fedlocal: job 0 (" in outcome.err
    assert "Failed" not in outcome.out + outcome.err
    assert (here / "search/optimization_results.yaml").exists()


@pytest.mark.integration
def test_jobs_of_submitit_that_are_all_refused_have_their_lines(cli):
    outcome = cli("-m", *QUICK, "lr=-1,-2", "hydra/launcher=submitit_local")
    assert outcome.code == 2 and outcome.err.count("lr must be positive") == 2


@pytest.mark.parametrize(("given", "times"), [((), 20), (("hydra.launcher.max_num_timeout=0",), 0)])
def test_jobs_on_slurm_are_queued_again(cli, monkeypatch, given, times):
    def executor(**settings):
        raise OSError(f"{settings['slurm_max_num_timeout']} times")

    monkeypatch.setattr("submitit.AutoExecutor", executor)
    outcome = cli("-m", *QUICK, "hydra/launcher=submitit_slurm", *given)
    assert outcome.err == f"fedlocal: {times} times\n"


def test_a_restart_by_torchrun_takes_the_folder_of_its_command(cli, here, tmp_path, monkeypatch):
    def start(attempt, *more):
        monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", "1")
        monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", str(attempt))
        monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", f"{tmp_path}/attempt_{attempt}/0/error.json")
        return cli(*QUICK, *more)

    assert start(0).code == 0 and "(finished before)" in start(1).out
    assert "the run starts from scratch; set hydra.run.dir=DIR" in start(1, "seed=1").err
    assert len([*here.rglob("summary.json")]) == 2
