"""Local copies of Hub repositories: class lists of shards, JSON, CSV and the Hub's cache."""

import json
import shutil

import pandas as pd
import pytest
import torch

from fedlocal import accept
from fedlocal.data import huggingface, shakespeare
from fedlocal.data.loaders.hub.folders import load_folder_splits
from tests.support.data.hub import hub, speech, windows_of, write_shakespeare  # noqa: F401
from tests.support.data.huggingface import (  # noqa: F401
    CARD,
    NEW,
    OLD,
    REPO,
    first_input,
    pytestmark,
    table,
    write,
)

PETS = ["cat", "dog", "fox"]
REVIEWS = {
    "train": {"text": ['good, "very" good', "bad\nfilm", "good film"], "label": [1, 0, 1]},
    "test": {"text": ["bad bad", "film"], "label": [0, 1]},
}


def write_pets(file, names):
    """Write a shard with its own class list, whose input is the place of the class in PETS."""
    rows = table(a=[float(PETS.index(name)) for name in names], label=names)
    rows.class_encode_column("label").to_parquet(file)


def write_shards(folder):
    write_pets(folder / "data/train-00000-of-00002.parquet", PETS)
    write_pets(folder / "data/train-00001-of-00002.parquet", PETS[1:])
    return folder


def as_snapshot(cache, repo, folder, commit=NEW, ref="main"):
    """Put files into the Hub's cache as `hf download` does, and return the repository's folder."""
    root = cache / f"datasets--{repo.replace('/', '--')}"
    for number, file in enumerate(one for one in folder.rglob("*") if one.is_file()):
        blob = root / "blobs" / f"{commit}{number}"
        link = root / "snapshots" / commit / file.relative_to(folder)
        for path in (blob, link, root / "refs" / ref):
            path.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(shutil.copy(file, blob))
    (root / "refs" / ref).write_text(commit)
    return root


def test_shards_are_joined_by_class_name(tmp_path, caplog):
    data = huggingface(write_shards(tmp_path), test_fraction=0)
    assert data.y_train.tolist() == data.x_train.flatten().tolist() == [0, 1, 2, 1, 2]
    assert [*data.vocabulary.classes] == PETS and "joined by class name" in caplog.text


def test_splits_are_joined_by_class_name(tmp_path):
    write_pets(tmp_path / "train.parquet", PETS[1:])
    write_pets(tmp_path / "test.parquet", PETS)
    data = huggingface(tmp_path)
    assert [data.vocabulary.classes[label] for label in data.y_test] == PETS
    assert [data.vocabulary.classes[label] for label in data.y_train] == PETS[1:]


def test_a_shard_of_bare_numbers_among_different_lists_is_refused(tmp_path):
    table(a=[0.0], label=[0]).to_parquet(
        write_shards(tmp_path) / "data/train-00002-of-00002.parquet"
    )
    with pytest.raises(ValueError, match="one has no name for its class 0"):
        huggingface(tmp_path)


def test_downloaded_shards_are_joined_by_class_name(hub, tmp_path):  # noqa: F811
    hub.publish(REPO, write_shards(tmp_path / "files"))
    as_snapshot(hub.cache, REPO, tmp_path / "files")
    data = huggingface(repo=REPO, download=True, test_fraction=0)
    assert data.y_train.tolist() == [0, 1, 2, 1, 2]


def test_missing_shards_are_named(tmp_path):
    write_pets(tmp_path / "data/train-00001-of-00003.parquet", PETS)
    with pytest.raises(ValueError, match="has only 1 of the 3 shards of data/train"):
        huggingface(tmp_path, test_fraction=0)


@pytest.mark.parametrize(
    ("card", "problem"),
    [
        ("dataset_info: {splits: [{name: train, num_examples: 8}]}", "4 of the 8 examples"),
        (
            "configs: [{config_name: default, data_files:"
            " [{split: train, path: data/train*}, {split: test, path: data/test*}]}]",
            "no file of the split test",
        ),
    ],
)
def test_an_interrupted_download_is_refused(hub, tmp_path, card, problem):  # noqa: F811
    (write(tmp_path / "files", 50, ["train"]) / "README.md").write_text(f"---\n{card}\n---\n")
    as_snapshot(hub.cache, REPO, tmp_path / "files")
    with pytest.raises(ValueError, match=problem):
        first_input()
    with accept("partial_data"):
        assert first_input() == 50


WRITERS = {
    "parquet": lambda frame, file: frame.to_parquet(file),
    "jsonl": lambda frame, file: frame.to_json(file, orient="records", lines=True),
    "jsonl.gz": lambda frame, file: frame.to_json(file, orient="records", lines=True),
    "json": lambda frame, file: frame.to_json(file, orient="records"),
    "csv": lambda frame, file: frame.to_csv(file, index=False),
    "tsv": lambda frame, file: frame.to_csv(file, index=False, sep="\t"),
}


@pytest.mark.parametrize("ending", WRITERS)
def test_every_format_gives_the_same_examples(ending, tmp_path):
    for split, columns in REVIEWS.items():
        WRITERS[ending](pd.DataFrame(columns), tmp_path / f"{split}.{ending}")
        (tmp_path / f"._{split}.{ending}").write_bytes(b"\0\5\x16\7")
    (tmp_path / "dataset_infos.json").write_text("{}")
    (tmp_path / "classes.json").write_text('["bad", "good"]')
    data = huggingface(tmp_path, length=3)
    assert [*data.vocabulary.words] == ["good", "film"]
    assert data.x_train.tolist() == [[2, 1, 2], [0, 1, 3], [0, 2, 3]]
    assert data.x_test.tolist() == [[0, 1, 1], [0, 0, 3]]
    assert (data.y_train.tolist(), data.y_test.tolist()) == ([1, 0, 1], [0, 1])


@pytest.mark.parametrize("ending", ["jsonl", "csv"])
def test_the_types_of_columns_follow_from_all_files(ending, tmp_path):
    train = {"a": [1, 2], "site": ["007", "7"], "label": [1, 2]}
    test = {"a": [0.5, 1.5], "site": ["7", "007"], "label": ["2", "other"]}
    for split, columns in (("train", train), ("test", test)):
        WRITERS[ending](pd.DataFrame(columns), tmp_path / f"{split}.{ending}")
    with pytest.raises(ValueError, match="the classes are numbers, apart from other"):
        huggingface(tmp_path, client="site")
    with accept("mixed_labels"):
        data = huggingface(tmp_path, client="site")
    assert data.x_test.flatten().tolist() == [0.5, 1.5]
    assert (data.y_train.tolist(), data.y_test.tolist()) == ([0, 1], [1, 2])
    assert data.client_names == ["007", "7"] and data.test_client_ids.tolist() == [1, 0]


def test_a_damaged_json_file_is_named_by_its_line(tmp_path):
    (tmp_path / "train.jsonl").write_text(json.dumps({"a": 1, "label": 0}) + '\n{"a": ')
    with pytest.raises(ValueError, match=r"train\.jsonl, line 2"):
        huggingface(tmp_path)


def test_the_files_of_hf_download_are_read_without_a_connection(hub, tmp_path, caplog):  # noqa: F811
    as_snapshot(hub.cache, REPO, write(tmp_path / "old", 100), OLD, "v1")
    root = as_snapshot(hub.cache, REPO, write(tmp_path / "new", 0))
    assert first_input() == 0 and f"{REPO}: commit {NEW}" in caplog.text
    assert [first_input(revision=one) for one in ("v1", OLD, OLD[:7])] == [100] * 3
    with pytest.raises(FileNotFoundError, match="not in the Hugging Face cache"):
        first_input(revision="v9")
    assert hub.requests == 0
    assert huggingface(root, client="site").x_train[0] == 0


def test_the_subsets_of_a_snapshot(hub, tmp_path, caplog):  # noqa: F811
    (write(tmp_path / "files", 50, ["train"], "large") / "README.md").write_text(CARD)
    as_snapshot(hub.cache, REPO, tmp_path / "files")
    assert first_input(subset="large") == first_input() == 50
    assert "reading the subset large, the only one whose files are there" in caplog.text
    with pytest.raises(ValueError, match="has no files of the subset small"):
        first_input(subset="small")


def test_a_snapshot_of_shakespeare_equals_its_folder(hub, tmp_path):  # noqa: F811
    folder = write_shakespeare(tmp_path / "plays", windows_of({"ANNA": speech(100, 0)}))
    as_snapshot(hub.cache, "flwrlabs/shakespeare", folder)
    assert torch.equal(shakespeare().x_train[:], shakespeare(folder).x_train[:])


def test_shards_of_a_flower_labs_dataset_keep_their_class_numbers(tmp_path, caplog):
    with accept("class_lists"):
        (table,) = load_folder_splits("femnist", write_shards(tmp_path), is_flwrlabs=True).values()
    assert [*table["label"]] == [0, 1, 2, 0, 1] and "joined by class number" in caplog.text
