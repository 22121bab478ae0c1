"""Spellings of the same text are one client or class in every loader."""

import json
from unicodedata import normalize

import numpy as np
import pytest
from PIL import Image

from fedlocal import accept
from fedlocal.data import csv, huggingface, imagefolder, leaf, npz, text_csv
from fedlocal.data.loaders.nodes.local_files import read_local_dataset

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


@pytest.mark.parametrize("other", ["bern", "Bern."])
def test_similar_names_are_refused_unless_accepted(tmp_path, other):
    np.savez(tmp_path / "a.npz", x=X, y=IDS, client_ids=[other, "Bern"] * 3)
    with pytest.raises(ValueError, match=f"Bern and {other} seem to be the same name"):
        npz(tmp_path / "a.npz")
    with accept("similar_names"):
        assert npz(tmp_path / "a.npz").client_names == ["Bern", other]


@pytest.mark.parametrize("encoded", [False, True])
def test_huggingface(tmp_path, encoded):
    datasets = pytest.importorskip("datasets")
    table = datasets.Dataset.from_dict({"x": X.tolist(), "label": SPELLINGS, "site": SPELLINGS})
    for column in ("label", "site") if encoded else ():
        table = table.class_encode_column(column)
    table.save_to_disk(tmp_path)
    found = huggingface(tmp_path, client="site", test_fraction=0)
    assert (found.y_train.tolist(), found.client_names) == (IDS, ["Bern", NAME])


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


def test_imagefolder(tmp_path):
    for name in SPELLINGS:
        (tmp_path / name / name).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (2, 2)).save(tmp_path / name / name / "a.png")
    found = imagefolder(tmp_path, 2, 0, clients=True)
    assert (found.num_classes, found.client_names) == (2, ["Bern", NAME])


@pytest.mark.parametrize("classes", [None, ["Bern", NAME]])
def test_data_of_a_node(tmp_path, classes):
    np.savez(tmp_path / "a.npz", x=X, y=SPELLINGS)
    assert read_local_dataset(tmp_path / "a.npz", classes).y_train.tolist() == IDS


def test_columns_that_name_clients_or_splits_are_named(tmp_path, caplog):
    rows = "".join(f"{k % 7},{k % 4},{('train', 'Test')[k > 30]},{k % 2}\n" for k in range(40))
    (tmp_path / "a.csv").write_text(f"size,client_id,part,label\n{rows}")
    csv(tmp_path / "a.csv")
    assert "give dataset.client=client_id" in caplog.text
    assert "the column part seems to name the splits" in caplog.text
    caplog.clear()
    csv(tmp_path / "a.csv", client="client_id", drop=["part"])
    assert "seems to name" not in caplog.text


def test_clients_of_a_class_label_have_its_names(tmp_path):
    datasets = pytest.importorskip("datasets")
    table = datasets.Dataset.from_dict({"x": X.tolist(), "label": IDS, "site": [2, 0] * 3})
    sites = datasets.ClassLabel(names=["Sion", "Chur", "Bern"])
    table.cast_column("site", sites).save_to_disk(tmp_path)
    found = huggingface(tmp_path, target="label", client="site", test_fraction=0)
    assert found.client_ids is not None and found.client_ids.tolist() == [1, 0] * 3
    assert found.client_names == ["Sion", "Bern"]


def test_text_csv(tmp_path):
    rows = "".join(f"some words,{name}\n" for name in SPELLINGS)
    (tmp_path / "a.csv").write_text(f"text,label\n{rows}", encoding="utf-8")
    assert text_csv(tmp_path / "a.csv", test_fraction=0).y_train.tolist() == IDS


@pytest.mark.extended
def test_a_folder_of_tables_and_the_runs_that_read_it(tmp_path, caplog):
    folder = tmp_path / "sites"
    folder.mkdir()
    for at, name in enumerate(SPELLINGS):
        (folder / f"{name}.csv").write_text(f"size,label\n{at}.5,0\n0.25,1\n")
    found = csv(folder, test=str(folder))
    assert found.client_names == ("Bern", NAME) and found.preparation is not None
    assert found.client_ids is not None and found.test_client_ids is not None
    assert found.client_ids.tolist() == found.test_client_ids.tolist() == [0] * 2 + [1] * 10
    assert f"files with the same name are one client: {NAME}" in caplog.text
    content = json.loads(found.preparation.to_json())
    assert csv(folder, stored=json.dumps(content)).client_names == ("Bern", NAME)
    # A stored layout without an owner keeps its file a client of its own.
    for layout in content["layouts"].values():
        layout.pop("owner", None)
    with accept("similar_names"):
        names = csv(folder, stored=json.dumps(content)).client_names
    assert len(names or ()) == len({*folder.iterdir()})
