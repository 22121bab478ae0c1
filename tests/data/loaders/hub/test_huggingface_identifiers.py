"""Identifier columns, channel order and column types of Hugging Face datasets."""

from contextlib import nullcontext
from importlib.util import find_spec

import numpy as np
import pytest
import torch

from fedlocal.data import huggingface
from fedlocal.data.hf_columns import check_identifier_columns
from tests.support.data.huggingface import table

pytestmark = pytest.mark.skipif(find_spec("datasets") is None, reason="an extra")

ROWS = np.arange(30)
ORDER = np.random.default_rng(0).permutation(30)
BASE = {"age": ROWS / 4, "label": ROWS % 3}


def save(folder, train, test=None):
    if test is None:
        train, test = train.select(ORDER[:20]), train.select(ORDER[20:])
    train.to_parquet(folder / "train.parquet")
    test.to_parquet(folder / "test.parquet")
    return folder


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "values", "width", "in_python"),
    [
        ("Unnamed: 0", ROWS * 3, 1, "warned"),
        ("row", ROWS, 1, "warned"),
        ("PassengerId", ROWS * 7, 1, "warned"),
        ("mrn", ROWS // 3, 1, "warned"),
        ("body_mass_index", ROWS / 8, 2, "refused"),
        ("pain_index", ROWS % 4, 2, "refused"),
        ("site_id", ROWS % 4, 1, ""),
        ("idx", ROWS * 3, 1, ""),
        ("__index_level_0__", ROWS * 3, 1, ""),
        ("income", ROWS * 7, 2, ""),
    ],
)
def test_identifiers(tmp_path, caplog, name, values, width, in_python):
    whole = table(**BASE, **{name: values})
    data = huggingface(save(tmp_path, whole))
    assert data.x_train.shape == (20, width) and data.x_test.shape == (10, width)
    assert data.x_train[:, 0].tolist() == (ORDER[:20] / 4).tolist()
    assert (f"not used: {name}" in caplog.text) == (width == 1)
    assert huggingface(tmp_path, keep=[name]).x_train.shape == (20, 2)
    caplog.clear()
    *clients, test = (whole.select(ORDER[k::3]) for k in range(3))
    with (
        pytest.raises(ValueError, match="rename_column")
        if in_python == "refused"
        else nullcontext()
    ):
        check_identifier_columns(clients, [test, None])
    assert (f".remove_columns({name!r})" in caplog.text) == (in_python == "warned")


def test_counter_of_clients_is_found_beside_an_overlapping_test_set(caplog):
    whole = table(**BASE, row=ROWS)
    check_identifier_columns([whole.select(ORDER[k::2]) for k in range(2)], [whole.select([7, 3])])
    assert "the input row is a row counter" in caplog.text


def test_other_sets_get_no_warning(caplog):
    for given in ((ROWS, ROWS), table(a=ROWS, b=ROWS), table(x=ROWS, label=ROWS % 3)):
        check_identifier_columns([given])
    assert not caplog.messages


@pytest.mark.parametrize(
    "columns",
    [
        {"x": ROWS, "id": ROWS},
        {"name": [f"a {row}" for row in ROWS], "fog_index": ROWS / 8},
        {"text": ["a b"] * 30, "Unnamed: 0": ROWS},
    ],
)
def test_single_input_is_kept(tmp_path, caplog, columns):
    huggingface(save(tmp_path, table(**columns, label=ROWS % 3)))
    assert "input {}; not used: {};".format(*columns) in caplog.text


def test_table_of_only_indices_keeps_them(tmp_path):
    whole = table(pain_index=ROWS % 4, heat_index=ROWS / 8, label=ROWS % 3)
    assert huggingface(save(tmp_path, whole)).x_train.shape == (20, 2)


@pytest.mark.parametrize("last", [None, False, True])
def test_channels_last(tmp_path, caplog, last):
    x = torch.arange(30 * 90.0).reshape(30, 5, 6, 3)
    data = huggingface(save(tmp_path, table(img=x.tolist(), label=ROWS % 3)), channels_last=last)
    assert data.x_test.tolist() == (x.movedim(3, 1) if last else x)[ORDER[20:]].tolist()
    assert ("dataset.channels_last=true" in caplog.text) == (last is None)


def test_options_without_effect_warn(tmp_path, caplog):
    huggingface(save(tmp_path, table(**BASE)), keep="label", channels_last=True)
    assert caplog.text.count("has no effect") == 2


@pytest.mark.extended
@pytest.mark.parametrize("labels", [[2, 0], np.int32([2, 0]), ["c", "a"]])
@pytest.mark.parametrize("step", [1, -1])
def test_splits_of_different_types_are_joined(tmp_path, caplog, labels, step):
    parts = table("label", a=[7, 3], label=[1, 2]), table(a=[0.1, 0.2], label=labels)
    data = huggingface(save(tmp_path, *parts[::step]))
    assert [data.y_train.tolist(), data.y_test.tolist()][::step] == [[1, 2], [2, 0]]
    assert [data.x_train.tolist(), data.x_test.tolist()][::step] == [[[7], [3]], [[0.1], [0.2]]]
    assert "take those of the others: a, b, c" in caplog.text


@pytest.mark.parametrize("label", [3, "zebra", 1.5])
def test_unknown_class_is_refused(tmp_path, label):
    save(tmp_path, table("label", **BASE), table(age=[0.5], label=[label]))
    with pytest.raises(ValueError, match=f"(label|value) {label}"):
        huggingface(tmp_path)
