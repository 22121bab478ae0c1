"""The option `none`: all clients are honest, and as many count as under an attack."""

import json

import pytest
import torch
from torch.nn.utils import parameters_to_vector

import fedlocal
from fedlocal import LabelFlip
from fedlocal.migrations import upgrade
from fedlocal.rounds.attacks import NoAttack
from fedlocal.slots.mixing import Krum
from strategies import d_psgd, local_sgd
from tests.support.problems.ragged import ragged_clients, small_model

pytestmark = pytest.mark.extended

GIVEN = {"rounds": 2, "batch_size": 6, "seed": 3, "device": "cpu", "dtype": torch.float64}
COLUMNS = ("train_loss", "local_loss", "client_loss_mean", "drift_norm", "gradient_variance")
RUN = ("dataset=synthetic", "model=logistic", "K=5", "H=2", "device=cpu", "evaluate.clients=true")


@pytest.mark.parametrize("method", [local_sgd, d_psgd])
def test_columns_are_those_of_a_run_whose_attack_never_begins(method):
    # Clients whose examples are all of one class have other losses.
    pairs = enumerate(ragged_clients())
    clients = [(x, y if k > 1 else torch.zeros_like(y)) for k, (x, y) in pairs]
    more = {"diagnostics": True, "evaluate": fedlocal.Evaluate(clients=True)}
    everyone, none, later = (
        fedlocal.simulate(small_model(), clients, method(0.2), **GIVEN, **more, attack=attack)
        for attack in (None, NoAttack((0, 1)), LabelFlip((0, 1), from_round=2))
    )
    for column in COLUMNS:
        honest, of_all = none.history[-1][column], everyone.history[-1][column]
        assert honest == later.history[-1][column] != of_all, column
    assert [one["client"] for one in none.client_scores] == [2, 3, 4]
    for k in range(5):
        trained = (one.client_model(k).parameters() for one in (none, everyone))
        assert torch.equal(*map(parameters_to_vector, trained))


@pytest.mark.parametrize(
    "settings", [{"clients": [7]}, {"clients": [0], "share": 0.2}, {"share": 2}]
)
def test_settings_that_an_attack_refuses_leave_nobody_out(settings, caplog):
    given = small_model(), ragged_clients(), local_sgd(0.2, 3)
    plain, none = (
        fedlocal.simulate(*given, **GIVEN, attack=attack) for attack in (None, NoAttack(**settings))
    )
    assert none.history[-1]["train_loss"] == plain.history[-1]["train_loss"]
    assert (
        "attack=none counts all clients, since these settings are invalid for an attack: attack"
        in caplog.text
    )


def test_a_rule_stands_clients_that_are_honest():
    # An attack by three of five is refused.
    fedlocal.simulate(
        small_model(), ragged_clients(), local_sgd(0.2, 3), **GIVEN,
        mixing=Krum(), attack=NoAttack((0, 1, 2)),
    )  # fmt: skip


def test_a_sweep_compares_the_same_clients(cli, here):
    keys = "attack.clients=[0,3]", "attack.z=2", "attack.from_round=9", "hydra.sweep.dir=sweep"
    assert cli("-m", *RUN, "rounds=2", "attack=none,alie", *keys).code == 0
    none, alie = (json.loads((here / f"sweep/{n}/summary.json").read_text()) for n in range(2))
    assert none["params_sha256"] == alie["params_sha256"]
    for column in ("train_loss", "local_loss", "client_accuracy_mean", "client_accuracy_n"):
        assert none[column] == alie[column], column
    assert none["client_accuracy_n"] == 3


def test_a_stored_attack_of_nothing_keeps_all_clients(cli, here):
    config = {"attack": {"_target_": "fedlocal.config.nothing.nothing"}}
    origin = {"format": 3, "versions": {"fedlocal": "0.3.0"}, "overrides": [], "config": config}
    target = upgrade("origin", origin, here)["config"]["attack"]["_target_"]
    run = (*RUN, "rounds=1", "attack=none", f"attack._target_={target}", "hydra.run.dir=run")
    assert cli(*run).code == 0
    assert json.loads((here / "run/summary.json").read_text())["client_accuracy_n"] == 5
