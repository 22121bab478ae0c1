"""With default settings, a sweep compares its jobs on equal batches, examples and costs."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import fedlocal
import partitions
from fedlocal import read_rows, read_runs
from fedlocal.builders.run import build
from fedlocal.jobs.provenance import load_origin
from fedlocal.report.ranking import rank_configurations
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.runs import driver
from fedlocal.settings.compose import compose
from tests.support.released import find_stored
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

SMALL = ("dataset=synthetic", "model=logistic", "K=4", "device=cpu")


def rank(folder):
    report = build_report(read_runs([Path(folder)]), ReportOptions(target=0.3))
    return [[entry.group.size for entry in one] for one in rank_configurations(report).conditions]


@pytest.mark.parametrize(
    ("settings", "order"),
    [
        ("participation=0.5", "epoch"),
        ("privacy=client privacy.noise=1", "epoch"),
        ("strategy=fedlocal.Method", "epoch"),
        ("period=epochs", "round"),
        ("strategy=fedavg strategy.epochs=1", "round"),
        ("strategy=fedlocal.Method period=epochs", "round"),
        ("runtime=flower runtime.secure_aggregation=true", "round"),
        ("privacy=example privacy.noise=1", "round"),
        ("privacy=client privacy.noise=1 participation=0.5", "round"),
    ],
)
def test_a_run_stores_the_order_that_auto_means(settings, order):
    cfg = compose(f"{' '.join(SMALL)} {settings}").cfg
    assert build(cfg).simulation.batch_order == cfg.batch_order == order


def test_one_client_ends_with_the_same_loss_for_every_period(cli):
    given = "partition=iid", "K=1", "dtype=float64", "steps=40", "hydra.sweep.dir=sweep"
    assert cli("-m", *SMALL[:2], *given, "H=1,20").code == 0
    first, second = (read_rows(Path("sweep", job))[-1]["train_loss"] for job in "01")
    assert first == pytest.approx(second, rel=1e-12)


class OwnLoader(fedlocal.Method):
    def train(self, client, message):
        client.model.load_state_dict(message)
        optimizer = client.optimizer()
        for x, y in DataLoader(client.dataset, batch_size=3):
            optimizer.zero_grad()
            client.loss(client.model(x), y).backward()
            optimizer.step()
            client.count_steps(1)
        return client.model.state_dict()


def test_the_loader_of_a_method_keeps_its_order_under_auto(tmp_path):
    clients = [(torch.arange(18.0).sin().reshape(9, 2), torch.arange(9) % 2)]

    def train(rounds=2, **settings):
        torch.manual_seed(0)
        return fedlocal.simulate(nn.Linear(2, 2), clients, OwnLoader(), rounds, **settings).params

    train(1, resume=tmp_path)
    assert torch.equal(train(resume=tmp_path), train(batch_order="round"))
    with pytest.raises(Exception, match="batch_order=epoch cannot apply to a loader"):
        train(batch_order="epoch")


def test_a_command_with_its_own_loader_resumes(cli):
    given = f"strategy={__name__}.OwnLoader", "rounds=1", "hydra.run.dir=run"
    assert cli(*SMALL, *given).code == 0 and cli("resume=run", "rounds=2").code == 0
    assert load_origin(Path("run")).config["batch_order"] == "epoch"


@pytest.mark.parametrize("release", ["3f2cf00", "78d0e80", "f736fdd", "8fb1f4b"])
def test_new_jobs_of_a_stored_sweep_keep_its_order(cli, release):
    shutil.copytree(find_stored(f"{release}/folders/sweep"), "sweep")
    shutil.rmtree("sweep/1")
    assert cli("resume=sweep", "rounds=41", "checkpoint.every=50").code in (0, 2)
    assert load_origin(Path("sweep/1")).config["batch_order"] == "round"


def test_orders_are_not_averaged_and_share_a_ranking(cli):
    given = *SMALL, "rounds=3", "hydra.sweep.dir=sweep"
    assert cli("-m", *given, "seed=0,1").code == 0
    assert cli("-m", *given, "seed=2", "batch_order=round").code == 0
    (entries,) = rank("sweep")
    assert sorted(entries) == [1, 2]


@pytest.mark.parametrize(("per_example", "rankings"), [("null", [[1], [1]]), ("1e-4", [[1, 1]])])
def test_batch_sizes_compete_only_if_the_clock_charges_examples(cli, per_example, rankings):
    given = "rounds=3", f"clock.seconds_per_example={per_example}", "hydra.sweep.dir=sweep"
    assert cli("-m", *SMALL, *given, "batch_size=8,0").code == 0
    assert rank("sweep") == rankings


@pytest.mark.parametrize(
    ("methods", "is_shared"),
    [
        ("strategy=fedavg,ditto", True),
        ("strategy=fedavg,fedper model=mlp", True),
        ("companion=none,ditto", True),
        ("strategy=fedavg,ditto evaluate.clients=null", False),
    ],
)
def test_all_methods_hold_out_examples_if_one_does(cli, methods, is_shared):
    given = "partition=iid", "K=4", "rounds=1", "hydra.sweep.dir=sweep"
    assert cli("-m", *given, *methods.split()).code == 0
    first, second = (json.loads(Path(f"sweep/{job}/summary.json").read_text()) for job in "01")
    assert (first["client_weights"] == second["client_weights"]) is is_shared
    assert "2 of 2 runs are in" in cli("resume=sweep").out


@pytest.mark.parametrize(
    ("methods", "metric"),
    [
        ("strategy=fedavg,ditto", "client_accuracy_mean"),
        ("strategy=fedavg,fedper evaluate.clients=true", "client_accuracy_mean"),
        ("strategy=fedlocal.Method,ditto", "client_accuracy_mean"),
        ("strategy=fedavg,ditto goal.metric=test_accuracy", "test_accuracy"),
        ("strategy=fedavg,ifca", "client_accuracy_mean"),
        ("strategy=fedavg,vrl_sgd", "test_accuracy"),
    ],
)
def test_all_methods_aim_at_one_metric(cli, methods, metric):
    given = "K=4", "rounds=2", "goal.target=0.5", "hydra.sweep.dir=sweep"
    outcome = cli("-m", *given, *methods.split())
    summaries = (json.loads(Path(f"sweep/{job}/summary.json").read_text()) for job in "01")
    assert outcome.code == 0 and {one["config"]["goal"]["metric"] for one in summaries} == {metric}
    assert "2 of 2 runs are in" in cli("resume=sweep").out


def test_the_ranking_says_that_a_step_costs_its_gradients(cli):
    given = "strategy=fedavg,fedsam", "model=logistic", "K=4", "goal.target=0.5"
    assert "10 ms per step; a step with 2 gradients counts" in cli("-m", *given).out


def test_the_opening_lines_say_how_many_clients_were_filled(cli):
    outcome = cli("K=64", "partition.alpha=0.001", "rounds=1", "model=logistic")
    labels = build(compose("").cfg).labels
    small = sum(len(rows) < 10 for rows in partitions.dirichlet(labels, 64, 0, 0.001, min_size=0))
    assert small > 50 and f"{small} of 64 clients had too few examples" in outcome.out


@pytest.mark.parametrize(("every", "saved"), [(100, [3, 6]), (0, [])])
def test_a_checkpoint_follows_ten_minutes_without_one(cli, monkeypatch, every, saved):
    minutes, rounds = [0], []
    on_round = driver.Checkpoints.on_round

    def pass_four_minutes(self, run):
        minutes[0] += 4
        on_round(self, run)

    monkeypatch.setattr(driver.Checkpoints, "on_round", pass_four_minutes)
    monkeypatch.setattr(driver, "monotonic", lambda: 60 * minutes[0])
    monkeypatch.setattr(
        driver,
        "save_checkpoint",
        lambda _, one, journal: rounds.append(len(one.progress.history)),
    )
    assert cli(*SMALL, "rounds=7", f"checkpoint.every={every}").code == 0
    assert rounds == saved
