"""A sweep in the folder of an earlier one runs what that lacks."""

import json
import shutil

import numpy as np
import pytest

from fedlocal.report.listing import read_run_entry
from fedlocal.tracking import Tracking

pytestmark = pytest.mark.extended

SWEEP = ("-m", "dataset=quadratic", "K=2", "device=cpu", "hydra.sweep.dir=sweep")


def runs(here, *keys):
    """Values of some keys by folder."""
    paths = here.glob("sweep/*/summary.json")
    summaries = {path.parent.name: json.loads(path.read_text()) for path in paths}
    return {
        int(name): tuple((one | one["config"] | one["choices"])[key] for key in keys)
        for name, one in summaries.items()
    }


def written(here):
    return {path: path.stat().st_mtime_ns for path in here.glob("sweep/*/metrics.csv")}


@pytest.mark.parametrize("launcher", [pytest.param("local", marks=pytest.mark.slow), "stacked"])
def test_one_more_seed_value_and_method(cli, here, launcher):
    sweep = *SWEEP, "steps=4", f"hydra/launcher={launcher}"
    assert cli(*sweep, "H=1,2").code == 0
    before = written(here)
    # The seed and the method of the first sweep were the defaults.
    outcome = cli(*sweep, "seed=1,0", "strategy=local_sgd,vrl_sgd", "H=2", "lr=1e-1")
    assert outcome.code == 0 and before.items() <= written(here).items()
    found = runs(here, "strategy", "H", "seed")
    assert (found[0], found[1]) == (("local_sgd", 1, 0), ("local_sgd", 2, 0))
    assert len({*found.values()}) == len(found) == 5
    assert "2 of 5 runs are in sweep already; this command adds 3, reuses 2 and" in outcome.out
    before = written(here)
    assert cli("resume=sweep").code == 0 and written(here) == before


def test_finished_runs_go_on_to_the_bits_of_longer_ones(cli, summary, here):
    assert cli(*SWEEP, "H=2", "steps=50", "seed=0").code == 0
    outcome = cli(*SWEEP, "H=2", "steps=60", "seed=1,0")
    assert outcome.code == 0, outcome.err
    whole = summary(*SWEEP[1:-1], "H=2", "steps=60")
    assert runs(here, "seed", "params_sha256")[0] == (0, whole["params_sha256"])
    assert sorted(runs(here, "seed", "round").values()) == [(0, 25), (0, 30), (1, 30)]
    assert "adds 1, reuses 1 and extends 1" in outcome.out


def test_two_lengths_are_two_runs(cli, here):
    assert cli(*SWEEP, "H=2", "steps=4").code == cli(*SWEEP, "H=2", "steps=8,4").code == 0
    assert runs(here, "round") == {0: (4,), 2: (2,)}


def test_a_run_without_its_large_checkpoint_is_not_extended(cli, here, monkeypatch):
    monkeypatch.setattr("fedlocal.jobs.run.MAX_KEPT_CHECKPOINT_BYTES", 100)
    assert cli(*SWEEP, "H=2", "steps=4").code == 0 and not (here / "sweep/0/checkpoint").exists()
    assert "adds 1, reuses 1 and extends 0" in cli(*SWEEP, "H=2", "steps=8").out
    assert runs(here, "round") == {0: (2,), 1: (4,)}


def test_a_stacked_job_saves_its_own_states_alone(cli, here):
    given = "strategy=vrl_sgd", "rounds=1", "H=2", "device=cpu", "hydra/launcher=stacked"
    for folder, rates in (("one", "0.1"), ("four", "0.1,0.2,0.3,0.4")):
        assert cli("-m", *given, f"lr={rates}", f"hydra.sweep.dir={folder}").code == 0
    one, four = ((here / name / "0/checkpoint/state.pt").stat().st_size for name in ("one", "four"))
    assert four < 1.1 * one


def test_a_key_that_is_not_read_makes_one_run(cli, here):
    outcome = cli(*SWEEP, "steps=4", "strategy=minibatch_sgd,local_sgd", "H=2,4", "seed=0,1")
    assert sorted(runs(here)) == [0, 1, 4, 5, 6, 7]
    assert outcome.out.count("strategy=minibatch_sgd does not read H") == 1
    assert outcome.out.count(" has no effect with ") <= 1
    assert [line.split()[0] for line in outcome.out.splitlines() if "  Mini-batch" in line] == [
        "2",
        "4",
    ]
    assert (
        cli(*SWEEP, "steps=4", "strategy=minibatch_sgd", "H=1").code == 0 and len(runs(here)) == 6
    )


def test_a_key_that_another_setting_reads_makes_several(cli, here):
    assert cli(*SWEEP, "steps=4", "strategy=minibatch_sgd", "H=2,4", "seed=${H}").code == 0
    assert runs(here, "seed") == {0: (2,), 1: (4,)}


def test_a_run_on_changed_data_is_named(cli, here):
    x, y = np.random.default_rng(0).random((2, 60, 3))
    np.savez(here / "a.npz", x_train=x, y_train=y)
    sweep = "-m", "dataset=npz", "dataset.path=a.npz", "partition=iid", "K=2", "rounds=1", SWEEP[-1]
    assert cli(*sweep, "seed=0").code == 0
    np.savez(here / "a.npz", x_train=x, y_train=y + 1)
    outcome = cli(*sweep, "seed=1,0")
    assert outcome.code == 2 and "job 0 (seed=0): " in outcome.err and "other data" in outcome.err


def test_a_killed_run_is_interrupted_and_one_with_an_error_has_failed(cli, here):
    (here / "mine.py").write_text(
        "import fedlocal\nclass Fails(fedlocal.Callback):\n"
        "    def on_round(self, run): raise KeyError('mine')\n"
    )
    given = *SWEEP[1:-1], "rounds=2"
    assert cli(*given, "+callbacks.f._target_=mine.Fails", "hydra.run.dir=bad").code == 1
    assert (
        read_run_entry(here / "bad").state == "failed"
        and "mine" in (here / "bad/error.txt").read_text()
    )
    assert cli(*given, "hydra.run.dir=bad").code == 0 and not (here / "bad/error.txt").exists()
    # As it is when it is killed before its first checkpoint.
    (here / "bad/summary.json").unlink()
    shutil.rmtree(here / "bad/checkpoint")
    assert read_run_entry(here / "bad").state == "interrupted"


@pytest.mark.parametrize("folder", ["sweep", "some/sweep"])
def test_a_resumed_sweep_keeps_its_trackers_group(cli, here, monkeypatch, folder):
    groups = []

    def record_group(*arguments):
        groups.append(arguments[-1])
        return Tracking(*arguments)

    monkeypatch.setattr("fedlocal.jobs.run.Tracking", record_group)
    assert cli(*SWEEP[:-1], "rounds=1", f"hydra.sweep.dir={folder}").code == 0
    for rounds in (2, 3):
        monkeypatch.chdir(here.parent)
        assert cli(f"resume={here / folder}", f"rounds={rounds}").code == 0
    assert groups == [folder] * 3
