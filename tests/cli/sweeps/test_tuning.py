"""`tune=`: choose on validation data and other seeds, and then run the stated seeds."""

import json
import subprocess
import sys
import sysconfig
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedlocal import read_runs
from fedlocal.report.command import main as report
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import cells

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

SMALL = ("model=mlp", "K=2", "H=5", "rounds=2", "device=cpu")
TUNE = ("-m", *SMALL, "hydra.sweep.dir=s", "tune=lr", "tune_seeds=1")
COMMAND = f"{sysconfig.get_path('scripts')}/fedlocal"
MINE = """
import os
import fedlocal

class Mine(fedlocal.Method):
    def train(self, client, message):
        assert str(self.lr) != os.environ.get("FAILS_AT")
        return super().train(client, message)
"""


def read_summaries(folder="s"):
    paths = sorted(Path(folder).glob("*/summary.json"), key=lambda path: int(path.parent.name))
    return [json.loads(path.read_text()) for path in paths]


def read_table(stem, *columns):
    table = pd.read_csv(f"s/{stem}.csv", keep_default_na=False)
    return [*table[[*columns]].itertuples(index=False, name=None)]


def read_choice():
    (cell,) = json.loads(Path("s/tuning.json").read_text())["cells"]
    return cell["choice"]


def test_it_equals_two_plain_sweeps_and_a_choice_by_hand(cli):
    grid, rates = ("strategy=fedavg,vrl_sgd", "partition.alpha=0.1,10"), "lr=0.3,0.6,1"
    outcome = cli("-m", *SMALL, *grid, rates, "seed=0,1", "tune=lr", "hydra.sweep.dir=s")
    assert outcome.code == 0
    tuning = "seed=1000000,1000001", "dataset.validation_fraction=0.1"
    assert cli("-m", *SMALL, *grid, rates, *tuning, "hydra.sweep.dir=first").code == 0
    means = pd.read_csv("first/summary.csv").groupby(["strategy", "partition.alpha", "lr"])
    best = means.validation_accuracy.mean().groupby(level=[0, 1]).idxmax()
    assert len({lr for _, _, lr in best}) > 1
    for strategy, alpha, lr in best:
        cell = f"strategy={strategy}", f"partition.alpha={alpha}", f"lr={lr}"
        assert cli("-m", *SMALL, *cell, "seed=0,1", "hydra.sweep.dir=second").code == 0
    tuned, plain = (
        [(run.summary["config"], run.summary["params_sha256"]) for run in read_runs([Path(one)])]
        for one in ("s", "second")
    )
    assert len(tuned) == 8 and tuned == plain
    first_stage, _, rest = outcome.out.partition("Final runs: 8 jobs")
    assert first_stage.count("validation acc") == first_stage.count(" acc ") == 24
    assert "on other seeds" in rest and "Chosen values" in rest and "seed=1000" not in rest
    assert not any(one.get("test_accuracy") for one in read_summaries()[:24])


def test_the_test_labels_change_no_choice(cli):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(300, 4)).astype("float32")
    y = (x[:, 0] + 0.3 * x[:, 1] > 0).astype(int)
    outcomes = []
    for name, labels in ("s", y[200:]), ("flipped", 1 - y[200:]):
        np.savez(f"{name}.npz", x_train=x[:200], y_train=y[:200], x_test=x[200:], y_test=labels)
        given = "dataset=npz", f"dataset.path={name}.npz", "partition=iid", "goal.target=0.8"
        assert cli(*TUNE, *given, "lr=0.001,1,3", f"hydra.sweep.dir={name}").code == 0
        (cell,) = json.loads(Path(name, "tuning.json").read_text())["cells"]
        outcomes.append((cell["choice"], read_runs([Path(name)])[0].summary["test_accuracy"]))
    (choice, accuracy), (other_choice, other_accuracy) = outcomes
    assert choice == other_choice and accuracy > 0.8 > 0.5 > other_accuracy


def test_with_a_target_the_time_on_validation_data_decides(cli):
    given = "partition=iid", "rounds=30", "goal.target=0.7", "seed=0,1"
    outcome = cli(*TUNE, *given, "lr=0.001,0.2,0.5")
    assert outcome.code == 0 and "fastest first" in outcome.out and "0.001: missed" in outcome.out
    _, slow, fast, *finals = read_summaries()
    assert {one["config"]["goal"]["metric"] for one in (slow, fast)} == {"validation_accuracy"}
    assert fast["round"] < slow["round"] < 30
    assert [(one["config"]["lr"], one["config"]["goal"]["metric"]) for one in finals] == [
        (0.5, "test_accuracy")
    ] * 2
    report(["s", "--table", "t.md", "--bandwidth", "1Mbit"])
    table = Path("t.md").read_text(encoding="utf-8")
    assert "seconds to 0.7" in table and "the times of the sweep's own clock" in table
    # The curves hold a nearer target, and a farther one needs more rounds.
    assert "adds 0, reuses 3 and extends 0" in cli("resume=s", "goal.target=0.6").out
    assert read_choice()["criterion"]["target"] == 0.6
    assert ", reuses 0 and extends 1" in cli("resume=s", "goal.target=0.8").out
    assert read_choice()["criterion"]["target"] == 0.8


def test_it_grows_and_a_former_choice_leaves_the_reports(cli, capsys):
    assert cli(*TUNE, "lr=0.001,0.01", "seed=0").code == 0
    assert read_table("groups", "lr", "caveats") == [(0.01, "grid_edge")]
    assert cli("resume=s", "seed=1").code == 0
    assert read_table("groups", "lr", "n") == [(0.01, 2)]
    before = {path: path.stat().st_mtime_ns for path in Path("s").glob("*/metrics.csv")}
    assert cli("resume=s", "lr=0.001,0.01,0.3,1e30", "seed=0").code == 0
    assert len(before) == 4 and all(path.stat().st_mtime_ns == at for path, at in before.items())
    assert read_table("groups", "lr", "n", "caveats") == [(0.3, 2, "")]
    table = Path("s/groups.md").read_text()
    report(["s"])
    assert Path("s/groups.md").read_text() == table and "1e+30: diverged" in capsys.readouterr().out
    assert cli("resume=s", "lr=0.001,0.01").out.count("(finished before)") == 2
    assert read_table("groups", "lr") == [(0.3,)]
    assert cli("resume=s", "strategy=vrl_sgd", "without.lr=0.3,1e30").code == 0
    assert read_table("groups", "strategy", "lr") == [("local_sgd", 0.01), ("vrl_sgd", 0.01)]
    assert "holds a tuned sweep" in cli("resume=s", "tune=null").refused


def test_a_longer_sweep_extends_both_stages(cli):
    assert cli(*TUNE, "lr=0.01,0.1").code == 0 and cli("resume=s", "rounds=3").code == 0
    assert [one["round"] for one in read_summaries()] == [3, 3, 3, 2, 2, 2]
    assert read_table("groups", "lr", "round") == [(0.1, 2), (0.1, 3)]


def test_a_new_choice_keeps_the_order_of_the_rows(cli):
    assert cli(*TUNE, "strategy=fedavg,vrl_sgd", "lr=0.01,0.1").code == 0
    assert cli("resume=s", "+per_strategy.fedavg.lr=0.1,0.2").code == 0
    assert read_table("groups", "strategy", "lr") == [("fedavg", 0.2), ("vrl_sgd", 0.1)]


def test_a_cell_with_a_failed_job_waits_and_an_edit_stops_both_stages(cli, here, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setenv("FAILS_AT", "0.01")
    (here / "mine.py").write_text(MINE)
    outcome = cli(*TUNE, "strategy=fedavg,mine.Mine", "lr=0.01,0.1")
    assert outcome.code == 1 and "because tuning job 2 has no result" in outcome.err
    assert read_table("groups", "strategy", "n") == [("fedavg", 1), ("mine.Mine", 0)]
    monkeypatch.delenv("FAILS_AT")
    assert cli("resume=s").code == 0 and len(read_table("groups", "strategy")) == 2
    (here / "mine.py").write_text(MINE.replace("FAILS_AT", "OTHER"))
    sys.modules.pop("mine")
    assert "jobs 2, 3, 5 in s" in cli("resume=s", "lr=0.01,0.1,0.2").refused
    assert cli("resume=s", "checkpoint.rerun_stale=true").code == 0
    assert len(read_table("groups", "strategy")) == 2 and len([*Path("s/.stale").iterdir()]) == 3


def test_grids_per_method_and_several_keys(cli):
    grids = "+per_strategy.fedavg.lr=0.01,0.3", "+per_strategy.vrl_sgd.lr=0.2"
    assert cli(*TUNE, "strategy=fedavg,vrl_sgd", *grids, "hydra/launcher=stacked").code == 0
    assert len(read_summaries()) == 4
    assert read_table("groups", "strategy", "lr") == [("fedavg", 0.3), ("vrl_sgd", 0.2)]
    Path("s").rename("first")
    assert cli(*TUNE, "lr=0.01,0.3", "clip_norm=0.001,10", "tune=[lr,clip_norm]").code == 0
    assert read_table("groups", "lr", "clip_norm") == [(0.3, 10)]
    assert cli("resume=s", "lr=0.01,0.3,1e30").code == 0
    assert cells(Path("s/chosen_values.md"))[1][:2] == ["0.3", "10 §"]


@pytest.mark.parametrize("length", [[], ["period=epochs", "seed=0,1"], ["goal.target=0.5"]])
def test_baselines_are_cells(cli, length):
    given = "H=10", "strategy=fedavg", "baselines=true", "lr=0.0001,0.1"
    assert cli(*TUNE, *given, *length).code == 0
    methods = "fedavg", "pooled", "local_only"
    assert read_table("groups", "strategy", "lr") == [(one, 0.1) for one in methods]
    tuning = [one for one in read_summaries() if one["seed"] == 1000000]
    assert ["client_accuracy_mean" in one for one in tuning] == [False] * 4 + [True] * 2


def test_a_method_that_ignores_a_swept_key_is_tuned_once(cli):
    assert cli(*TUNE, "strategy=minibatch_sgd", "H=1,2", "lr=0.01,0.1").code == 0
    assert len(read_summaries()) == 3 and read_table("groups", "lr") == [(0.1,)]


def test_each_fold_is_a_cell_and_the_report_joins_them(cli):
    assert cli(*TUNE, "dataset.folds=2", "dataset.fold=0,1", "lr=0.001,0.1").code == 0
    assert len(read_summaries()) == 6 and read_table("groups", "lr", "n") == [(0.1, 2)]


def test_a_plain_sweep_can_be_tuned_and_its_runs_are_reused(cli):
    assert cli("-m", *SMALL, "lr=0.001,0.1", "hydra.sweep.dir=s").code == 0
    assert cli("resume=s", "tune=lr").code == 0
    assert len(read_summaries()) == 6 and read_table("summary", "run") == [(1,)]


def test_given_validation_data_and_a_stated_metric_decide(cli):
    given = "dataset.validation_fraction=0.3", "goal.metric=test_loss", "checkpoint.best=test_loss"
    assert cli(*TUNE, "lr=0.001,0.1", *given).code == 0
    assert read_table("chosen_values", "metric", "chosen") == [
        ("validation_loss", False),
        ("validation_loss", True),
    ]
    assert len({sum(one["client_weights"]) for one in read_summaries()}) == 1


def test_a_simulation_with_a_budget_is_tuned(cli):
    given = "privacy=example", "privacy.epsilon=8", "privacy.seed=0"
    outcome = cli(*TUNE, "lr=0.01,0.1", *given)
    assert outcome.code == 0 and "privacy cost of the tuning runs" in outcome.out


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ("tune=H", "H is not swept"),
        ("tune=lr,H", "tune=[lr,H]"),
        ("seed=0,1 tune=seed", "luckiest"),
        ("seed=1000000", "is a tuning seed"),
        ("tune_seeds=0", "tune_seeds must be"),
        ("strategy=fedavg,ditto", "personalized models of strategy=ditto"),
        ("model.buffers=personal", "personalized models"),
        ("goal.metric=train_loss goal.target=0.1", "train_loss has no validation form"),
        ("privacy=client privacy.epsilon=8", "privacy.seed"),
        ("hydra/sweeper=optuna", "a search chooses its own"),
        ("hydra.sweep.subdir=${lr}", "hydra.sweep.subdir"),
    ],
)
def test_refusals_come_before_any_job(cli, given, words):
    assert words in cli(*TUNE, "lr=0.01,0.1", *given.split()).refused
    assert not Path("s").exists()


def test_data_without_a_hold_out_start_no_final_run(cli):
    Path("text.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 50)
    given = "dataset=text", "dataset.path=text.txt", "dataset.stride=1", "dataset.speakers=false"
    outcome = cli(*TUNE, *given, "partition=iid", "lr=0.01,0.1")
    assert outcome.code == 2 and "holds out random windows" in outcome.err and not read_summaries()


def test_a_key_that_refers_to_a_tuned_one_is_no_condition(cli):
    rates = "+per_strategy.fedavg.lr=0.01,0.1", "+per_strategy.vrl_sgd.lr=0.2"
    outcome = cli(*TUNE, "strategy=fedavg,vrl_sgd", *rates, "clip_norm='${div:1,${lr}}'")
    assert "*: the best value." in outcome.out
    assert read_table("groups", "lr", "clip_norm") == [(0.1, 10), (0.2, 5)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        "hydra.launcher.n_jobs=2",
        "hydra/launcher=joblib",
        "hydra/launcher=submitit_local",
        pytest.param("runtime=flower", marks=pytest.mark.integration),
    ],
)
def test_every_launcher_and_the_engine(tmp_path, how):
    subprocess.run([COMMAND, *TUNE, "lr=0.001,0.1", "seed=0,1", how], cwd=tmp_path, check=True)
    groups = pd.read_csv(tmp_path / "s/groups.csv")
    assert (groups.lr[0], groups.seeds[0], len(groups)) == (0.1, "0 1", 1)
    has_test = [one.get("test_accuracy") is not None for one in read_summaries(tmp_path / "s")]
    assert has_test == [False, False, True, True]


@pytest.mark.slow
def test_trackers_tell_the_stages_apart(tmp_path):
    offline = "tracking=wandb", "tracking.mode=offline"
    subprocess.run([COMMAND, *TUNE, "lr=0.001,0.1", *offline], cwd=tmp_path, check=True)
    names = [json.loads((tmp_path / f"s/{job}/tracking.json").read_text())["name"] for job in "012"]
    assert names == ["tuning lr=0.001", "tuning lr=0.1", "lr=0.1"]
