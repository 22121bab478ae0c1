"""`hydra/launcher=stacked`: every job leaves what it leaves alone."""

import json
import signal

import pytest

from fedlocal.builders.data import build_dataset, cache_datasets_across_jobs
from fedlocal.rounds import single_round
from hydra_plugins.fedlocal_stacked import StackedLauncher
from tests.support.run_folders import (
    left,
)
from tests.support.strategies_in_conf import composed

pytestmark = pytest.mark.extended

SWEEP = (
    "-m", "dataset=quadratic", "K=3", "H=2", "rounds=3", "dtype=float64", "strategy=fedprox",
    "lr=0.01", "strategy.mu=0.1,0.5", "seed=0,1",
)  # fmt: skip
STACKED = "hydra/launcher=stacked"


def test_jobs_leave_what_they_leave_alone(cli, here):
    assert cli(*SWEEP, "hydra.sweep.dir=alone").code == 0
    outcome = cli(*SWEEP, "hydra.sweep.dir=stack", STACKED)
    assert outcome.code == 0, outcome.err
    assert len(outcome.out.splitlines()) >= 4
    for job in range(4):
        (one, rows, model), (other, others, same) = (
            left(here / sweep / str(job)) for sweep in ("alone", "stack")
        )
        assert one == other and rows == others
        assert all((model[key] == same[key]).all() for key in model)
        assert (here / "stack" / str(job) / ".hydra" / "overrides.yaml").exists()
    told = json.loads((here / "stack" / "0" / "summary.json").read_text())["executor"]
    assert told.startswith("stacked with other jobs")
    assert (here / "stack" / "summary.csv").exists()
    # A finished sweep is left as it is.
    again = cli(*SWEEP, "hydra.sweep.dir=stack", STACKED)
    assert again.code == 0 and "4 of 4 runs are in" in again.out


@pytest.mark.parametrize("signals", [1, 2])
def test_a_stack_that_is_interrupted_goes_on(cli, here, monkeypatch, signals):
    advance = single_round.run_single_round

    def interrupted(sim, state):
        if state.round_index == 1 and sim.seed == 1:
            for _ in range(signals):
                signal.raise_signal(signal.SIGINT)
        return advance(sim, state)

    sweep = (*SWEEP[:-2], "strategy.mu=0.1", "seed=0,1,2", f"checkpoint.every={signals - 1}")
    with monkeypatch.context() as patch:
        patch.setattr(single_round, "run_single_round", interrupted)
        outcome = cli(*sweep, "hydra.sweep.dir=cut", STACKED)
    assert outcome.code == 130 and "interrupted" in outcome.err
    assert not list((here / "cut").rglob("summary.json"))
    # By the first signal all jobs save one.
    assert signals > 1 or len([*(here / "cut").glob("*/checkpoint")]) == 3
    assert cli("resume=cut").code == 0
    assert cli(*sweep, "hydra.sweep.dir=whole").code == 0
    for job in range(3):
        one, other = (left(here / sweep / str(job)) for sweep in ("cut", "whole"))
        assert one[:2] == other[:2]
        assert all((one[2][key] == other[2][key]).all() for key in one[2])


def test_jobs_with_equal_data_load_them_once():
    def loaded(*overrides):
        return build_dataset(composed("dataset=digits", *overrides))

    with cache_datasets_across_jobs():
        one = loaded("seed=0")
        assert loaded("seed=1") is one
        assert loaded("dataset.flat=false") is not one
        assert loaded("dataset.validation_fraction=0.2").x_val is not None
    assert loaded() is not loaded()


def test_a_job_that_is_refused_leaves_the_others(cli, here):
    outcome = cli(*SWEEP[:-3], "lr=0.01,-1", "hydra.sweep.dir=stack", STACKED)
    assert outcome.code == 2
    assert [path.parent.name for path in here.rglob("summary.json")] == ["0"]


@pytest.mark.parametrize(
    "few", ["jobs_at_once=2", pytest.param("n_jobs=2", marks=pytest.mark.integration)]
)
def test_few_at_once(cli, here, few):
    # Seeds have other data, and would not share a batch.
    sweep = (*SWEEP[:-2], "strategy.mu=0.1,0.2,0.3,0.4", "hydra.sweep.dir=few")
    outcome = cli(*sweep, STACKED, f"hydra.launcher.{few}")
    assert outcome.code == 0, outcome.err
    summaries = [here / "few" / job / "summary.json" for job in "0123"]
    told = [json.loads(path.read_text())["executor"] for path in summaries]
    assert all(how.startswith("stacked with other jobs") for how in told), told


def test_it_refuses_an_empty_stack(cli):
    refused = cli(*SWEEP, STACKED, "hydra.launcher.jobs_at_once=0", "hydra.sweep.dir=none")
    assert "jobs_at_once must be >= 1, got 0" in refused.err


def test_a_stack_may_hold_one_job():
    assert StackedLauncher(jobs_at_once=1).jobs_at_once == 1
