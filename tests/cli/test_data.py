"""Runs on texts, speakers, hospitals and features, as a user starts them."""

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

from fedlocal.data import digits, extract_features
from tests.support.real_data import find_real_data

pytestmark = pytest.mark.extended

SPEAKERS = ("ANNA", "BEN", "CLEO")
# Every character follows from the one before.
PLAY = "\n\n".join(f"{name}:\n{'abcdef' * 20}" for name in SPEAKERS)
SHORT = ("dataset.sequence_length=6", "dataset.stride=1", "K=3", "H=5", "rounds=12")
# For tests that read only the last scores.
AT_END = ("evaluate.every=100", "checkpoint.every=0")
MODELS = {
    "char_gru": ("lr=2", "model.embedding=6", "model.hidden=12"),
    "char_transformer": ("lr=0.5", "model.width=16", "model.layers=1"),
}


@pytest.fixture
def play(here):
    (here / "play.txt").write_text(PLAY)


@pytest.mark.parametrize("model", MODELS)
def test_a_text_that_can_be_learnt(summary, play, model):
    given = ("dataset=text", "dataset.path=play.txt", f"model={model}", *MODELS[model], *SHORT)
    found = summary(*given, *AT_END)
    # The most frequent character is a sixth.
    assert found["test_accuracy"] > 0.9
    assert found["choices"]["partition"] == "natural"


def test_clients_have_the_names_of_their_speakers(cli, here):
    spoken = zip(("ANNA", "=1+1", "[/x] CLEO"), (120, 90, 60), strict=True)
    (here / "play.txt").write_text("\n\n".join(f"{name}:\n{'abc' * n}" for name, n in spoken))
    given = ("dataset=text", "dataset.path=play.txt", "evaluate.clients=true", "model.hidden=4")
    given += ("accept=[seen_examples]",)
    # A spreadsheet would run a cell that begins with "=".
    alone, together = ["ANNA", "'=1+1", "[/x] CLEO"], ["ANNA", "'=1+1, [/x] CLEO"]
    for split, clients, expected in (
        ("natural", 3, alone),
        ("natural", 2, together),
        ("iid", 2, None),
    ):
        options = (
            f"partition={split}",
            f"K={clients}",
            "rounds=1",
            f"hydra.run.dir={split}{clients}",
        )
        assert cli(*given, *SHORT, *options).code == 0
        table = pd.read_csv(here / f"{split}{clients}" / "clients.csv")
        assert expected == (list(table["name"]) if "name" in table else None)


@pytest.mark.parametrize("partition", ["iid", "dirichlet"])
def test_a_text_of_nobody(summary, cli, play, partition):
    given = ("dataset=text", "dataset.path=play.txt", "dataset.speakers=false", *SHORT, "rounds=1")
    assert np.isfinite(summary(*given, "model.hidden=4", f"partition={partition}")["train_loss"])
    assert "natural needs client ids, and dataset text has none" in cli(*given).refused


def test_tokens_are_no_numbers(cli, play):
    line = cli("dataset=text", "dataset.path=play.txt", "model=mlp", *SHORT).refused
    assert "dataset text has token indices, and the model reads numeric features;" in line
    assert "numeric features; use model=char_gru" in line


def news(folder):
    rng = np.random.default_rng(0)
    topics = (["goal", "team", "cup"], ["oil", "price", "bank"], ["star", "moon", "probe"])
    common = ["the", "a", "of", "new", "says"]
    rows = ["class,title,description"]
    for label in rng.integers(1, 4, 240):
        words = [*rng.choice(common, 6), *rng.choice(topics[label - 1], 2)]
        rng.shuffle(words)
        rows.append(f'{label},"{words[0]}, {words[1]}","{" ".join(words[2:])}"')
    (folder / "news.csv").write_text("\n".join(rows))


def test_news_that_can_be_told_apart(summary, here):
    news(here)
    given = ("dataset=text_csv", "dataset.path=news.csv", "dataset.length=10", "model.filters=8")
    given += ("dataset.text=[title,description]",)
    found = summary(*given, *AT_END, "model.embedding=8", "K=3", "H=5", "rounds=30", "lr=0.5")
    assert found["test_accuracy"] > 0.9


def test_four_hospitals(summary):
    given = ("dataset=heart_disease", f"dataset.path={find_real_data('heart_disease')}", "lr=0.05")
    for more in (("K=4",), ("K=6", "partition=dirichlet")):
        # The more frequent class is 102 of 185.
        assert summary(*given, *AT_END, "H=5", "rounds=20", *more)["test_accuracy"] > 0.7


@pytest.mark.parametrize(
    "model",
    ["linear", *(pytest.param(name, marks=pytest.mark.slow) for name in ("logistic", "mlp"))],
)
def test_features_of_a_backbone(summary, here, model):
    torch.manual_seed(0)
    backbone = nn.Sequential(nn.Conv2d(1, 6, 3), nn.BatchNorm2d(6), nn.ReLU(), nn.MaxPool2d(2))
    extract_features(backbone, digits(flat=False), here / "features.npz")
    given = ("dataset=npz", "dataset.path=features.npz", f"model={model}", "partition=iid")
    assert summary(*given, *AT_END, "K=3", "H=10", "rounds=10", "lr=0.1")["test_accuracy"] > 0.6


@pytest.mark.parametrize("model", MODELS)
def test_runtimes_agree_on_tokens(summary, play, model):
    given = ("dataset=text", "dataset.path=play.txt", f"model={model}", *MODELS[model], *SHORT)
    looped, batched = (
        summary(*given, "rounds=1", "dtype=float64", f"runtime={runtime}")
        for runtime in ("loop", "vmapped")
    )
    assert looped["train_loss"] == pytest.approx(batched["train_loss"], abs=1e-12)
