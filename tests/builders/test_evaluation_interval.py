"""The jobs of a comparison share an interval with which evaluation does not outweigh training."""

import csv
from math import ceil
from pathlib import Path

import numpy as np
import pytest

from fedlocal import read_rows, read_runs
from fedlocal.builders.run import build
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.settings.compose import compose
from tests.support.flower.lab import Lab
from tests.support.gpu_fixtures import engine_in_process  # noqa: F401 - fixture
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

DIGITS = 1797
SMALL = "model=logistic", "partition=iid", "K=2", "H=1", "batch_size=2", "rounds=60"
EVERY_THIRD = [*range(3, 61, 3)]
VARIANTS = (
    "strategy=vrl_sgd K=3",
    "strategy=ri_sgd",
    "strategy=scaffold redundancy=0.25 K=16",
    "strategy=ditto",
    "strategy=fedsam participation=0.5",
    "strategy=adacomm",
    "strategy=scaffnew",
    "strategy=minibatch_sgd",
    "strategy=post_local_sgd",
    "strategy=fedlocal.Method K=5",
    "runtime=flower",
)


def choose(settings):
    cfg = compose(f"model=logistic partition=iid {settings}").cfg
    assert build(cfg).simulation.evaluate.every == cfg.evaluate.every
    return cfg.evaluate.every


def list_evaluated(folder):
    return [row["round"] for row in read_rows(Path(folder)) if row["train_loss"] is not None]


@pytest.mark.parametrize("seed", range(2 * len(VARIANTS)))
def test_all_jobs_share_an_interval_that_eight_clients_can_afford(seed):
    rng = np.random.default_rng(seed)
    rounds, period, batch_size = np.exp(rng.uniform([2.5, 0, 0], [7, 3, 4])).astype(int).tolist()
    settings = f"rounds={rounds} H={period} batch_size={batch_size}"
    every = choose(settings)
    assert choose(f"{settings} {VARIANTS[seed % len(VARIANTS)]}") == every

    quarter = 3 * 8 * rounds * period * batch_size / 4
    count = ceil(rounds / every)
    assert min(20, rounds) <= count <= 100
    assert count * DIGITS <= quarter or count == 20 or ceil(rounds / (every + 1)) < 20
    assert every == 1 or ceil(rounds / (every - 1)) > min(100, quarter / DIGITS)


@pytest.mark.parametrize(
    ("settings", "every"),
    [
        # The default run, and its steps in other rounds.
        ("", 1),
        ("H=1", 10),
        ("strategy=minibatch_sgd", 10),
        ("batch_size=4", 5),
        ("batch_size=4 strategy=minibatch_sgd", 50),
        ("batch_size=4 steps=1000 strategy=adacomm", 5),
        ("batch_size=4 steps=1000 strategy=scaffnew", 5),
        ("batch_size=4 steps=600 rounds=5000", 3),
        ("batch_size=4 evaluate.train_examples=100 steps=2000", 2),
        ("batch_size=[4,60]", 1),
        ("batch_size=0 H=1 rounds=100", 2),
        ("period=epochs rounds=100", 2),
        ("period=epochs rounds=100 K=50", 2),
        ("period=epochs steps=180", 1),
        ("batch_size=4 evaluate.every=2", 2),
        ("batch_size=4 checkpoint.best=train_loss", 1),
        ("batch_size=4 strategy=adacomm strategy.loss=train_loss", 1),
        ("dataset=synthetic K=2", 5),
        ("dataset=synthetic K=30 seed=1", 5),
        ("batch_size=8 experiment=redundancy partition=redundant", 1),
        ("experiment=exact_minimum model=linear", 6),
    ],
)
def test_the_interval_follows_the_work(settings, every):
    assert choose(settings) == every


def test_a_resume_keeps_the_interval_and_a_longer_run_gets_its_own(cli):
    assert cli(*SMALL, "checkpoint.best=train_loss", "hydra.run.dir=best").code == 0
    Path("best/summary.json").unlink()
    assert cli("resume=best", "checkpoint.best=null").code == 0
    assert read_runs([Path("best")])[0].summary["config"]["evaluate"]["every"] == 1

    assert cli(*SMALL, "hydra.run.dir=run").code == 0
    assert "(finished before)" in cli("resume=run").out and list_evaluated("run") == EVERY_THIRD
    assert cli("resume=run", "rounds=100").code == 0
    assert list_evaluated("run") == [*EVERY_THIRD, *range(65, 101, 5)]


@pytest.mark.usefixtures("engine_in_process")
def test_flower_evaluates_the_same_rounds(cli):
    assert cli(*SMALL, "runtime=flower", "hydra.run.dir=run").code == 0
    assert list_evaluated("run") == EVERY_THIRD


def test_a_deployment_counts_the_examples_of_its_server(tmp_path):
    lab = Lab(tmp_path)
    lab.use_only("south", "west")
    lab.run(f"H=1 batch_size=1 rounds=40 dataset.test={lab.table('north')}")
    rows = read_rows(lab.folder)
    assert [row["round"] for row in rows if row["test_loss"]] == [*range(2, 41, 2)]


@pytest.mark.parametrize("launcher", [[], ["hydra/launcher=stacked"]])
def test_a_sweep_with_baselines_evaluates_the_same_rounds_and_is_reused(cli, launcher):
    sweep = "strategy=fedavg,vrl_sgd", "baselines=true", "hydra.sweep.dir=sweep", *launcher
    assert cli("-m", *SMALL, *sweep).code == 0
    assert [list_evaluated(f"sweep/{job}") for job in range(4)] == [EVERY_THIRD] * 4
    assert "4 of 4 runs are in" in cli("resume=sweep").out
    with open("sweep/groups.csv", newline="") as table:
        assert "evaluate.every" not in next(csv.reader(table))


def test_a_report_averages_seeds_whose_default_intervals_differ(cli):
    runs = {"0": [], "1": ["checkpoint.best=train_loss"], "2": ["evaluate.every=2"]}
    for seed, settings in runs.items():
        assert cli(*SMALL, f"seed={seed}", *settings, f"hydra.run.dir=runs/{seed}").code == 0
    groups = build_report(read_runs([Path("runs")]), ReportOptions()).groups
    assert [[run.seed for run in group.runs] for group in groups] == [[0, 1], [2]]
