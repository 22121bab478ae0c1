"""A stated epsilon is a limit."""

import json
from math import inf
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

import fedlocal
from fedlocal.settings.errors import ConfigError
from strategies import fedavg
from tests.support.flower.lab import Lab

pytestmark = pytest.mark.extended

pytest.importorskip("dp_accounting")

RUN = ("model=logistic", "K=20", "rounds=2", "H=1", "privacy=client")
BUDGET = (*RUN, "privacy.epsilon=3")


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("redundancy=0.25", "copies"),
        ("strategy=ri_sgd", "copies"),
        ("partition=redundant", "copies"),
        ("goal.target=0.9", "on test examples of the clients"),
        ("dataset.validation_fraction=0.1 goal.patience=2", "on validation examples"),
        ("loss=cross_entropy loss.class_weights=balanced", "class weights"),
    ],
)
def test_what_voids_a_budget_is_refused_and_has_no_finite_epsilon(cli, summary, settings, cause):
    refusal = cli(*BUDGET, *settings.split()).refused
    assert "privacy.epsilon=3 does not cover" in refusal and cause in refusal
    assert summary(*RUN, "privacy.noise=1", *settings.split())["epsilon"] == inf


def test_a_run_is_extended_only_as_far_as_its_budget_covers(cli, summary):
    summary(*BUDGET, "checkpoint.keep=true", "privacy.rounds=4")
    before = Path("run/summary.json").read_bytes()
    assert "does not cover 5 rounds" in cli("resume=run", "rounds=5").refused
    assert Path("run/summary.json").read_bytes() == before
    assert cli("resume=run", "rounds=4").code == 0
    assert 2.99 < json.loads(Path("run/summary.json").read_text())["epsilon"] <= 3


def test_private_initial_weights_fit_only_into_a_goal(cli, summary):
    summary(*RUN, "privacy.epsilon=1", name="first")
    weights = "model.initial_weights=first"
    assert "the initial weights" in cli(*BUDGET, weights).refused
    goal = "privacy.noise=5", "goal.metric=epsilon", "goal.target=3", "rounds=99"
    assert 2.8 < summary(*RUN, weights, *goal)["epsilon"] <= 3


def test_the_refusal_for_a_table_writes_a_draft_that_makes_the_run_possible(cli):
    ages = np.random.default_rng(0).normal(50, 9, 400)
    pd.DataFrame({"age": ages, "outcome": np.where(ages > 50, "a", "b")}).to_csv(
        "t.csv", index=False
    )
    line = *BUDGET, "dataset=csv", "dataset.path=t.csv", "hydra.run.dir=run"
    assert "public.json lists the columns" in cli(*line).refused
    draft = json.loads(Path("run/public.json").read_text())
    assert (draft["columns"], draft["target"]) == ({"age": []}, {"outcome": []})
    filled = json.dumps({"columns": {"age": [0, 100]}, "target": {"outcome": ["a", "b"]}})
    Path("run/public.json").write_text(filled)
    assert cli(*line).refused and Path("run/public.json").read_text() == filled
    assert cli(*line, "dataset.preparation=run/public.json").code == 0
    assert json.loads(Path("run/summary.json").read_text())["epsilon"] <= 3


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("dataset.path=./t.csv model.initial_weights=plain", "by the run on the same data"),
        ("dataset.path=copy.csv model.initial_weights=plain", "whose origin is unknown"),
        ("dataset.path=copy.csv dataset.preparation=plain/preparation.json", "the statistics in"),
        ("dataset.test=t.csv checkpoint.best=test_loss", "on test examples of the clients"),
        ("dataset.path=sites K=2 checkpoint.best=test_loss", "on test examples of the clients"),
        ("dataset.path=sites K=2 goal.patience=1", "on validation examples of the clients"),
    ],
)
def test_the_clients_rows_are_not_public_under_another_name(cli, summary, settings, cause):
    Path("sites").mkdir()
    files = [f"sites/{site}_{part}.csv" for site in "ab" for part in ("train", "val", "test")]
    for seed, file in enumerate(["t.csv", *files]):
        ages = np.random.default_rng(seed).normal(50, 9, 60)
        pd.DataFrame({"age": ages, "outcome": np.where(ages > 50, "a", "b")}).to_csv(
            file, index=False
        )
    Path("copy.csv").write_bytes(Path("t.csv").read_bytes())
    public = {"columns": {"age": [0, 100]}, "target": {"outcome": ["a", "b"]}}
    Path("known.json").write_text(json.dumps(public))
    table = "dataset=csv", "dataset.path=t.csv", "K=2"
    summary("model=logistic", "rounds=1", *table, name="plain")
    outcome = cli(*BUDGET, *table, "dataset.preparation=known.json", *settings.split())
    assert outcome.code == 2 and cause in outcome.err


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_a_search_on_the_clients_rows_is_refused(cli):
    search = "hydra/sweeper=optuna hydra.sweeper.n_trials=1 lr=interval(0.1,1)".split()
    outcome = cli("-m", *BUDGET, *search, "dataset.validation_fraction=0.2")
    assert "does not cover a search by validation_accuracy" in outcome.err


@pytest.mark.parametrize("privacy", ["client", "example"])
def test_the_sites_statistics_are_refused_before_any_message(tmp_path, privacy):
    lab = Lab(tmp_path)
    with pytest.raises(ConfigError, match=r"public.json lists the columns"):
        lab.run(f"privacy={privacy} privacy.epsilon=3")
    assert not lab.messages and (lab.folder / "public.json").exists()


def test_a_set_of_unknown_origin_selects_only_if_it_is_stated_to_be_public():
    x, y = torch.randn(30, 3), torch.arange(30) % 2

    def train(**stated):
        return fedlocal.simulate(
            torch.nn.Linear(3, 2), [(x[:10], y[:10]), (x[10:20], y[10:20])], fedavg(), rounds=2,
            validation=(x[20:], y[20:]), goal=fedlocal.Goal(patience=1),
            privacy=fedlocal.ClientPrivacy(epsilon=3, **stated),
        )  # fmt: skip

    with pytest.raises(ValueError, match=r"privacy.assume_public=true"):
        train()
    report = train(assume_public=True).privacy
    assert report["epsilon"] <= 3 and not report["also_learnt"]
    assert "validation examples" in report["assumed_public"][0]
