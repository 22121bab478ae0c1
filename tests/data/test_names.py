"""Spellings of the same text are one client or class in every loader."""

import json
from unicodedata import normalize

import numpy as np
import pytest
from PIL import Image

from fedlocal.data import csv, huggingface, imagefolder, leaf, npz
from fedlocal.data.node_data import read_local

NAME = "Zürich A"
SPELLINGS = [NAME, normalize("NFD", NAME), f"{NAME} ", "Zürich\xa0A", "Zürich \uff21", "Bern"]
IDS = [1, 1, 1, 1, 1, 0]
X = np.arange(12.0).reshape(6, 2)


def test_npz(tmp_path, caplog):
    np.savez(tmp_path / "a.npz", x=X, y=SPELLINGS, client_ids=SPELLINGS)
    found = npz(tmp_path / "a.npz")
    assert found.client_ids is not None and found.client_names == ["Bern", NAME]
    assert found.y_train.tolist() == found.client_ids.tolist() == IDS
    assert f"several spellings are read as one name: {NAME}" in caplog.text
    assert npz(tmp_path / "a.npz", reading=2).num_classes == 6


def test_names_that_differ_in_case_stay_apart_with_a_warning(tmp_path, caplog):
    np.savez(tmp_path / "a.npz", x=X, y=IDS, client_ids=["bern", "Bern"] * 3)
    assert npz(tmp_path / "a.npz").client_names == ["Bern", "bern"]
    assert "different names that seem to be one: Bern, bern" in caplog.text


@pytest.mark.parametrize("encoded", [False, True])
def test_huggingface(tmp_path, encoded):
    datasets = pytest.importorskip("datasets")
    table = datasets.Dataset.from_dict({"x": X.tolist(), "label": SPELLINGS, "site": SPELLINGS})
    for column in ("label", "site") if encoded else ():
        table = table.class_encode_column(column)
    table.save_to_disk(tmp_path)
    found = huggingface(tmp_path, client="site", test_fraction=0)
    assert (found.y_train.tolist(), found.client_names) == (IDS, ["Bern", NAME])
    assert huggingface(tmp_path, client="site", test_fraction=0, reading=3).num_classes == 6


def test_leaf(tmp_path, caplog):
    for part, users in (("train", SPELLINGS), ("test", SPELLINGS[1:2]), ("val", [NAME])):
        data = {name: {"x": [[0.0], [1.0]], "y": [0, 1]} for name in [*users, "Chur"]}
        content = {"users": users, "num_samples": [2] * len(users), "user_data": data}
        (tmp_path / part).mkdir()
        (tmp_path / part / "a.json").write_text(json.dumps(content))
    found = leaf(tmp_path)
    assert found.test_client_ids is not None and found.test_client_ids.tolist() == [0, 0]
    assert found.client_names == [NAME, "Bern"]
    assert "val is not read" in caplog.text and "and not read: Chur" in caplog.text
    assert leaf(tmp_path, reading=1).client_names == SPELLINGS


def test_imagefolder(tmp_path):
    for name in SPELLINGS:
        (tmp_path / name / name).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (2, 2)).save(tmp_path / name / name / "a.png")
    found = imagefolder(tmp_path, 2, 0, clients=True)
    assert (found.num_classes, found.client_names) == (2, ["Bern", NAME])
    assert imagefolder(tmp_path, 2, 0, clients=True, reading=2).num_classes == 5


@pytest.mark.parametrize("classes", [None, ["Bern", NAME]])
def test_data_of_a_node(tmp_path, classes):
    np.savez(tmp_path / "a.npz", x=X, y=SPELLINGS)
    assert read_local(tmp_path / "a.npz", classes).y_train.tolist() == IDS


def test_columns_that_name_clients_or_splits_are_named(tmp_path, caplog):
    rows = "".join(f"{k % 7},{k % 4},{('train', 'Test')[k > 30]},{k % 2}\n" for k in range(40))
    (tmp_path / "a.csv").write_text(f"size,client_id,part,label\n{rows}")
    csv(tmp_path / "a.csv")
    assert "give dataset.client=client_id" in caplog.text
    assert "the column part seems to name the splits" in caplog.text
    caplog.clear()
    csv(tmp_path / "a.csv", client="client_id", drop=["part"])
    assert "seems to name" not in caplog.text
