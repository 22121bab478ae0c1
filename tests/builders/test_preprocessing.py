"""A run takes the preprocessing of its initial weights."""

import json

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import fedlocal

pytestmark = pytest.mark.extended

SHORT = ("K=2", "partition=iid", "H=5", "rounds=4", "checkpoint.keep=true")
TABLE = ("dataset=csv", "model=logistic", "lr=1", *SHORT)
SOUTH = (*TABLE, "dataset.path=south.csv", "model.initial_weights=first")


@pytest.fixture
def trained(summary, here):
    """Train on the patients of the north. Those of the south are ten years older."""
    rng = np.random.default_rng(1)
    for site, mean in (("north", 50), ("south", 60)):
        age = rng.normal(mean, 10, 400).round(1)
        pd.DataFrame({"age": age, "ill": age > 55}).to_csv(here / f"{site}.csv", index=False)
    summary(*TABLE, "dataset.path=north.csv", name="first")


def test_a_table_is_scored_with_the_scaling_of_the_weights(summary, trained):
    assert summary(*SOUTH, "rounds=0")["test_accuracy"] > 0.9
    assert summary(*SOUTH, "rounds=0", "accept=[refitting]")["test_accuracy"] < 0.75


def test_the_scaling_lasts_in_a_resumed_run_and_in_its_predictions(summary, cli, here, trained):
    whole = summary(*SOUTH, "lr=1e-30", name="whole")
    summary(*SOUTH, "lr=1e-30", "rounds=2", name="part")
    assert cli("resume=part", "rounds=4").code == 0
    assert json.loads((here / "part/summary.json").read_text())["test_loss"] == whole["test_loss"]
    first, part = (fedlocal.predict(run, "south.csv") for run in ("first", "part"))
    pd.testing.assert_frame_equal(first, part)


def test_other_columns_than_those_of_the_weights_are_refused(cli, trained):
    south = pd.read_csv("south.csv")
    south.assign(old=south.age > 70).to_csv("south.csv", index=False)
    assert "the target is old, but ill in" in cli(*SOUTH, "dataset.target=old").refused
    assert "has no input age" in cli(*SOUTH, "dataset.drop=[age]").refused
    chosen = *SOUTH, "dataset.target=ill"
    assert "left out: old (is no input of the weights)" in cli(*chosen).out
    assert "trained without this column" in cli(*chosen, "dataset.keep=[old]").refused
    south.rename(columns={"age": "bmi"}).to_csv("south.csv", index=False)
    assert "has no input age" in cli(*SOUTH).refused
    south.assign(age=None).to_csv("south.csv", index=False)
    assert "south.csv (preprocessed as in first)" in cli(*SOUTH).out


def test_words_keep_their_indices(summary, here):
    (here / "one.csv").write_text("text,label\n" + "good film,a\nbad bad film,b\n" * 20)
    (here / "two.csv").write_text("text,label\n" + "good good new new new,a\nbad,b\n" * 20)
    given = "dataset=text_csv", "model.embedding=4", "model.filters=4", *SHORT
    summary(*given, "dataset.path=one.csv", name="first")
    summary(*given, "dataset.path=two.csv", "model.initial_weights=first", name="second")
    first, second = ((here / run / "vocabulary.json").read_text() for run in ("first", "second"))
    assert first == second and "new" not in second


def test_images_keep_their_size_and_scaling(summary, cli, here):
    rng = np.random.default_rng(0)
    for at in range(20):
        (folder := here / "images" / "ab"[at % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(0, 256, (9, 9, 3), np.uint8)).save(folder / f"{at}.png")
    given = "dataset=imagefolder", "dataset.path=images", "model=logistic", *SHORT
    first = summary(*given, "dataset.size=6", "dataset.normalize=standard", name="first")
    second = summary(*given, "model.initial_weights=first", "lr=1e-30", "rounds=2", name="second")
    assert second["test_loss"] == pytest.approx(first["test_loss"], rel=1e-5)
    assert cli("resume=second", "rounds=3").code == 0
