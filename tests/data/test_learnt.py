"""What each data set says that it has taken exactly from training examples."""

import json
from importlib.util import find_spec

import numpy as np
import pytest

from fedlocal import Clients, data
from fedlocal.data import on_nodes
from fedlocal.data.stratified_split import split_off_validation_set
from fedlocal.data.tables.machines.agreement import build_data_format_json, parse_data_format_json
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from fedlocal.data.tables.preparation import read_table_preprocessing
from tests.support.data.descriptions import describe_table

NUMBERS, TEXTS = "means, deviations and medians of numbers", "categories of texts"
ALWAYS = "the choice of columns"
WORDS, CHARACTERS = "the most frequent words", "the characters of the texts"


@pytest.fixture
def table(tmp_path):
    rows = "".join(f"{k * k},{'fm'[k % 2]},{'no' if k % 3 else 'yes'}\n" for k in range(12))
    (tmp_path / "t.csv").write_text("age,sex,ill\n" + rows)
    return tmp_path / "t.csv"


def test_tables(table):
    found = data.csv(table)
    assert found.learnt == (NUMBERS, TEXTS, "names of classes", ALWAYS)
    assert found.preparation.learnt == found.learnt
    found = data.csv(table, target="age", keep=["age"])
    assert found.learnt == (TEXTS, "mean and deviation of the target", ALWAYS)


def test_tables_of_nodes(table, tmp_path):
    shared = build_shared_preprocessing({"a": describe_table(table, least=1)})
    (tmp_path / "columns.json").write_text(shared.to_json())
    told = (NUMBERS, TEXTS, "names of classes", ALWAYS)
    for given in ({"columns": str(tmp_path / "columns.json")}, {"own": str(table)}):
        assert on_nodes(2, **given).learnt == told
    assert parse_data_format_json(build_data_format_json(shared))["learnt"] == [*told]
    # Machines may have such a file, and the server none.
    assert on_nodes(2, [3], 2, learnt=[NUMBERS]).learnt == (NUMBERS,)
    assert on_nodes(2, [3], 2).learnt == ()


def test_a_preparation_of_format_3_took_all_statistics(table, tmp_path):
    stored = json.loads(data.csv(table).preparation.to_json())
    del stored["learnt"]
    (tmp_path / "old.json").write_text(json.dumps(stored | {"format": 3}))
    assert read_table_preprocessing(tmp_path / "old.json").learnt == data.csv(table).learnt


def test_texts(tmp_path):
    file, vectors = tmp_path / "t.csv", tmp_path / "v.npz"
    file.write_text("label,text\n1,a good day\n2,a bad day\n1,good\n2,bad\n")
    np.savez(vectors, words=["good", "bad"], vectors=np.eye(2))
    assert data.text_csv(file).learnt == (WORDS,)
    assert data.text_csv(file, word_vectors=str(vectors)).learnt == ()
    play = tmp_path / "play.txt"
    play.write_text("abcabcabcabc")
    given = {"sequence_length": 2, "stride": 1, "speakers": False}
    assert data.text(play, **given).learnt == (CHARACTERS,)
    assert data.text(play, vocabulary="abc", **given).learnt == ()


@pytest.mark.parametrize(
    ("x", "y", "learnt"),
    [
        ([[0.5, 2]], [1], ()),
        (["To b"], ["e"], ()),
        (["Tø b"], ["e"], (CHARACTERS,)),
        ([["id", "date", "query", "user", "a day a day"]], ["1"], (WORDS,)),
    ],
)
def test_leaf(tmp_path, x, y, learnt):
    user = {"users": ["a"], "num_samples": [1], "user_data": {"a": {"x": x, "y": y}}}
    (tmp_path / "train").mkdir()
    (tmp_path / "train/a.json").write_text(json.dumps(user))
    assert data.leaf(tmp_path).learnt == learnt


@pytest.mark.extended
@pytest.mark.skipif(find_spec("datasets") is None, reason="an extra: fedlocal[flwr-datasets]")
def test_hugging_face(tmp_path):
    import datasets

    for name, values, learnt in (("a", ["a day"] * 4, (WORDS,)), ("b", [0.5, 1, 2, 3], ())):
        made = datasets.Dataset.from_dict({"x": values, "label": [0, 1, 0, 1]})
        made.save_to_disk(str(tmp_path / name))
        assert data.huggingface(tmp_path / name).learnt == learnt


def test_published_constants_tell_of_nobody():
    assert data.digits().learnt == data.synthetic().learnt == data.quadratic().learnt == ()


def test_clients_keep_what_their_table_has_learnt(table):
    assert Clients.of(data.read_table(table).clients).learnt == data.csv(table).learnt
    assert Clients.of([*data.read_table(table).clients]).learnt == ()


def test_sets_that_were_cut_off_the_clients_examples(table):
    assert data.digits().set_aside == data.csv(table).set_aside == ("test",)
    assert data.csv(table, test=str(table)).set_aside == ()
    assert split_off_validation_set(data.digits(), 0.1).set_aside == ("test", "validation")
