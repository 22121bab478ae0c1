"""Whatever selects a round or a trial, selects on validation data."""

from pathlib import Path

import pandas as pd
import pytest
import torch
from omegaconf import OmegaConf

import fedlocal
from fedlocal import read_rows
from fedlocal.runs.results.predictions_file import load_predictions
from strategies import fedavg

pytestmark = pytest.mark.extended

SMALL = ("model=logistic", "K=2", "lr=2", "rounds=30", "evaluate.every=1")
VALIDATED = (*SMALL, "dataset.validation_fraction=0.1")
SEARCH = (
    "-m", "hydra/sweeper=optuna", "hydra/sweeper/sampler=grid", "hydra.sweeper.n_jobs=1",
    "hydra.sweep.dir=search", "H=2,5",
)  # fmt: skip


@pytest.mark.parametrize("method", [fedavg(), fedlocal.Method()], ids=["strategy", "method"])
@pytest.mark.parametrize(("outputs", "column"), [(2, "accuracy"), (1, "loss")])
def test_patience_watches_the_validation_set(method, outputs, column):
    torch.manual_seed(0)
    x = torch.randn(60, 3)
    y = (x[:, 0] + torch.randn(60) > 0).long() if outputs == 2 else x[:, :1] + torch.randn(60, 1)
    model, clients = torch.nn.Linear(3, outputs), [(x[:20], y[:20])]
    settings = {"test": (x[20:40], y[20:40]), "rounds": 20, "goal": fedlocal.Goal(patience=2)}
    with pytest.raises(ValueError, match=f"validation= to simulate.*goal.metric=test_{column}"):
        fedlocal.simulate(model, clients, method, **settings)
    result = fedlocal.simulate(model, clients, method, validation=(x[40:], y[40:]), **settings)
    scores = pd.Series([row[f"validation_{column}"] for row in result.history])
    best = scores.idxmax() if outputs == 2 else scores.idxmin()
    assert result.summary()["best_round"] == best + 1


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ("goal.patience=2", "set dataset.validation_fraction"),
        ("checkpoint.best=${goal.metric}", "set dataset.validation_fraction"),
        ("goal.patience=2 strategy=ditto dataset.validation_fraction=0.1", "personalized models"),
        ("goal.patience=2 model.personal=[3.bias] evaluate.clients=true", "personalized models"),
    ],
)
def test_no_default_selects_on_test_examples(cli, settings, words):
    assert words in cli("K=2", *settings.split()).refused


def test_a_stated_metric_and_a_plain_target_keep_the_test_set(summary):
    for settings in (["goal.target=0.5"], ["goal.patience=2", "goal.metric=test_accuracy"]):
        assert summary(*VALIDATED, *settings)["config"]["goal"]["metric"] == "test_accuracy"


def test_the_reported_score_is_that_of_the_selected_round(cli):
    outcome = cli("-m", *VALIDATED, "goal.patience=3", "hydra.sweep.dir=s")
    rows = pd.DataFrame(read_rows(Path("s/0")))
    selected = rows.loc[rows.validation_accuracy.idxmax()]
    assert selected.test_loss != rows.test_loss.iloc[-1]
    assert f"best round {selected['round']:.0f}: " in outcome.out
    assert f"acc {selected.test_accuracy:.4g}" in outcome.out
    assert pd.read_csv("s/summary.csv").test_loss[0] == pytest.approx(selected.test_loss)
    groups = pd.read_csv("s/groups.csv")
    assert groups.test_loss[0] == pytest.approx(selected.test_loss, abs=1e-6)


def test_the_predictions_are_those_of_the_selected_round(summary):
    found = summary(*VALIDATED, "goal.patience=3", "evaluate.clients=true")
    stored = load_predictions(Path("run/predictions.npz"))
    is_right = pd.Series(stored.predicted[0] == stored.target).groupby(stored.client).mean()
    assert found["best_client_accuracy_mean"] != found["client_accuracy_mean"]
    assert is_right.mean() == pytest.approx(found["best_client_accuracy_mean"])


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_a_search_optimizes_the_validation_accuracy_of_the_selected_round(cli):
    assert "a search selects on validation data" in cli(*SEARCH, *SMALL).err
    assert cli(*SEARCH, *VALIDATED, "goal.patience=3").code == 0
    peaks = [max(row["validation_accuracy"] for row in read_rows(Path("search", n))) for n in "01"]
    assert OmegaConf.load("search/optimization_results.yaml").best_value == max(peaks)
