"""dataset=huggingface: splits are those of `datasets`, and none is chosen or lost in silence."""

import pandas as pd
import pytest

from fedlocal.data import huggingface
from fedlocal.data.loaders.hub.splits import assign_files_to_splits
from tests.support.data.huggingface import pytestmark, saved, table

__all__ = ["pytestmark"]

ONE = "-00000-of-00001"
ANLI = "train_r1 train_r2 test_r1 test_r2 dev_r1 dev_r2".split()
CARD = """---
configs:
- config_name: small
  data_files: a.parquet
- config_name: default
  data_files:
  - {split: train, path: [b.parquet, more/*]}
  - {split: test, path: c*}
---
"""


def write(folder, names):
    """Write Parquet files whose input is their place among the names."""
    for place, name in enumerate(names):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        frame = pd.DataFrame({"x": [float(place)] * 10, "label": [0, 1] * 5})
        frame.to_parquet(folder / f"{name}.parquet")
    return folder


def places(data):
    parts = data.x_train, data.x_test, data.x_val
    return [part.unique().tolist() for part in parts if part is not None]


@pytest.mark.parametrize(
    ("names", "card"),
    [
        ([f"data/{name}{ONE}" for name in ANLI], ""),
        ([f"data/train{ONE}", f"data/eval{ONE}", f"data/validation_matched{ONE}"], ""),
        ([f"data/train{ONE}", "other/train"], ""),
        (["train", "eval", "dev", "unsupervised"], ""),
        (["my_training_a", "my_training_b", "evaluation", "test", "contest"], ""),
        (["train/0000", "train/0001", "testing/0000", "val2/0000"], ""),
        ([f"train/data{ONE}", f"test/data{ONE}"], ""),
        (["a", "b"], ""),
        (["a", "b", "more/d", "c"], CARD),
    ],
)
def test_splits_are_those_of_datasets(tmp_path, names, card):
    from datasets import load_dataset

    folder = write(tmp_path / "d", names)
    (folder / "README.md").write_text(card or "Words.")
    right = load_dataset(str(folder), cache_dir=str(tmp_path / "cache"))
    found = assign_files_to_splits(folder, sorted(folder.rglob("*.parquet")))
    assert {
        split: sorted(pd.concat(map(pd.read_parquet, files)).x)
        for split, files in found.items()
        if not split.startswith("./")
    } == {split: sorted(part["x"]) for split, part in right.items()}


@pytest.mark.parametrize("folder", ["data/", "plain_text/", ""])
def test_several_candidates_ask_for_a_choice(tmp_path, caplog, folder):
    write(tmp_path, [f"{folder}{name}{ONE}" for name in ANLI])
    with pytest.raises(
        ValueError,
        match=r"choose dataset.train_split=train_r1 or train_r2, dataset.test_split=test_r1 or"
        r" test_r2, dataset.validation_split=dev_r1 or dev_r2$",
    ):
        huggingface(tmp_path)
    given = {"train_split": "train_r2", "test_split": "test_r1", "validation_split": "dev_r2"}
    assert places(huggingface(tmp_path, **given)) == [[1], [2], [5]]
    assert "splits not used: dev_r1, test_r2, train_r1" in caplog.text


@pytest.mark.parametrize(
    ("names", "right", "said"),
    [
        (["train", "eval"], [[0], [1]], "train to train, test to test"),
        ([f"train{ONE}", f"evaluation{ONE}"], [[0], [1]], "evaluation to test"),
        ([f"train{ONE}", f"validation_matched{ONE}"], [[0], [1]], "validation_matched to test"),
        ([f"train{ONE}", f"test{ONE}", f"eval{ONE}"], [[0], [1]], "splits not used: eval"),
        (
            ["train", "holdout"],
            [[0], [0]],
            "a part of that split to test; splits not used: ./holdout",
        ),
        (
            ["train_a", "train_b", "test"],
            [[0, 1], [2]],
            "train joins the files train_a.parquet, train_b",
        ),
        (["train_test/train", "train_test/Test"], [[0], [1]], "test to test"),
    ],
)
def test_uses_of_splits(tmp_path, caplog, names, right, said):
    assert places(huggingface(write(tmp_path, names))) == right
    assert said in caplog.text


def test_saved_splits_as_in_mnli(tmp_path, caplog):
    names = "train", "validation_matched", "validation_mismatched"
    parts = {name: table(x=[float(at)] * 10, label=[0, 1] * 5) for at, name in enumerate(names)}
    path = saved(tmp_path / "d", **parts, test_matched=table(x=[3.0], label=[-1]))
    with pytest.raises(
        ValueError, match=r"test_split=validation_matched or validation_mismatched$"
    ):
        huggingface(path)
    assert places(huggingface(path, test_split="validation_mismatched")) == [[0], [2]]
    assert "not used: validation_matched, test_matched (no targets)" in caplog.text


@pytest.mark.parametrize(
    ("names", "options", "message"),
    [
        (["train", "test"], {"test_split": "tset"}, "=tset must be .* targets are test, train$"),
        (["train", "test"], {"train_split": "test", "test_split": "test"}, "and no other use"),
        (["data", "test"], {}, "choose dataset.train_split=test or ./data$"),
        (
            ["train_val", "test"],
            {},
            "train_val.parquet has a name that matches the splits train and validation",
        ),
        (["de/train", "en/train"], {}, "give one of the folders"),
    ],
)
def test_refusals(tmp_path, names, options, message):
    with pytest.raises(ValueError, match=message):
        huggingface(write(tmp_path, names), **options)


def test_configurations_of_a_card(tmp_path, caplog):
    write(tmp_path, ["a", "b", "c"])
    (tmp_path / "README.md").write_text(CARD)
    assert places(huggingface(tmp_path)) == [[1], [2]]
    assert "not used, as README.md assigns them to no split: a.parquet" in caplog.text
    (tmp_path / "README.md").write_text(CARD.replace("default", "large"))
    with pytest.raises(ValueError, match="has the configurations small, large; give one of"):
        huggingface(tmp_path)


def test_escaped_breaks(tmp_path):
    part = table(text=["good\\nbad", "bad good"], label=[0, 1])
    path = saved(tmp_path / "d", train=part, test=part)
    assert huggingface(path, length=2).x_train.tolist() == [[3, 2], [2, 3]]
