"""dataset=femnist and dataset=shakespeare, on small copies of their repositories."""

import json
import math
from importlib import import_module

import numpy as np
import pytest
import torch

from fedlocal.builders.run import build
from fedlocal.data import femnist, shakespeare
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from tests.support.data.hub import (
    hub,  # noqa: F401 - a fixture
    speech,
    windows_of,
    write_femnist,
    write_shakespeare,
)
from tests.support.data.huggingface import pytestmark  # noqa: F401

IMAGES = np.random.default_rng(0).integers(256, size=(30, 28, 28), dtype=np.uint8)
WRITERS = ["f0002_01", "f0000_14", "f0000_14"] * 10
# Each image has a class of its own.
LABELS = [*range(0, 60, 2)]
# With a fifth held out, the first has a single test window and the second just has none.
ROLES = {
    "LEAR_FOOL": speech(80 + 401, 0),
    "HAMLET_GHOST": speech(80 + 400, 1),
    "HAMLET_HAMLET": speech(80 + 600, 2),
    "MACBETH_PORTER": speech(80 + 1, 3),
}


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    for constant in ("_IMAGES_PER_BLOCK", "_WINDOWS_PER_BLOCK"):
        monkeypatch.setattr(import_module("fedlocal.data.loaders.hub.flwrlabs"), constant, 7)


@pytest.fixture
def writers(tmp_path):
    return write_femnist(tmp_path / "femnist", IMAGES, WRITERS, LABELS)


@pytest.fixture
def plays(tmp_path):
    return write_shakespeare(tmp_path / "plays", windows_of(ROLES))


def parts(data):
    return (
        (data.x_train, data.y_train, data.client_ids),
        (data.x_test, data.y_test, data.test_client_ids),
    )


def test_femnist_holds_out_a_part_of_each_writer(hub, writers):  # noqa: F811
    hub.publish("flwrlabs/femnist", writers)
    for data in (femnist(writers), femnist(download=True), femnist()):
        assert data.num_classes == 62 and data.vocabulary.classes[53] == "r"
        assert sorted([*data.y_train.tolist(), *data.y_test.tolist()]) == LABELS
        assert np.bincount(data.test_client_ids).tolist() == [4, 2]
        for x, y, ids in parts(data):
            rows = y.numpy() // 2
            assert x.dtype == torch.uint8 and np.array_equal(x.numpy(), IMAGES[rows, None])
            assert [data.client_names[i] for i in ids] == [WRITERS[row] for row in rows]
    assert not torch.equal(femnist(seed=1).y_test, data.y_test)
    assert femnist(test_fraction=0).x_test is None


def test_femnist_is_normalized(writers):
    for normalize, expected in ((None, (0, 1)), ("symmetric", (0.5, 0.5))):
        pixels = get_image_normalization(femnist(writers, normalize=normalize))
        assert (*pixels.mean, *pixels.std) == expected
    data = femnist(writers, normalize="standard")
    trained = IMAGES[data.y_train.numpy() // 2] / 255
    assert (*data.pixels.mean, *data.pixels.std) == pytest.approx((trained.mean(), trained.std()))


def test_other_images_are_refused(tmp_path, plays):
    images = [*IMAGES[:9], IMAGES[9, :20]]
    with pytest.raises(ValueError, match=r"the image in row 9: it has 28 x 20 pixels"):
        femnist(write_femnist(tmp_path / "cut", images, WRITERS[:10], LABELS[:10]))
    with pytest.raises(ValueError, match=r"there is no column image; a copy of flwrlabs/femnist"):
        femnist(plays / "shakespeare.csv")
    with pytest.raises(ValueError, match=r"dataset\.revision selects a version on the Hub"):
        femnist(plays, revision="main")


def test_the_recipe_of_reddi_runs_on_femnist(summary, writers):
    given = "experiment=reddi_emnist", "dataset=femnist", f"dataset.path={writers}"
    found = summary(*given, "rounds=2", "runtime=loop")
    assert found["config"]["K"] == 2 and math.isfinite(found["train_loss"])
    assert found["published"]["changed"] == ["dataset=femnist", "rounds=2"]
    assert [result["value"] for result in found["published"]["results"]] == [84.9]


def examples_of(data):
    """Return the training and the test examples as rows (role, window, next character)."""
    letters = np.array([*data.vocabulary.characters])
    return [
        [
            (data.client_names[owner], "".join(letters[window]), letters[target])
            for window, target, owner in zip(x.tolist(), y.tolist(), ids, strict=True)
        ]
        for x, y, ids in parts(data)
    ]


# `datasets` leaves the CSV file open.
@pytest.mark.filterwarnings(r"ignore:unclosed file .*shakespeare\.csv:ResourceWarning")
def test_shakespeare_tests_on_the_end_of_each_role(hub, plays, tmp_path):  # noqa: F811
    import datasets

    # The texts of the two sets share no character.
    cuts = {"HAMLET_HAMLET": 80 + 480, "LEAR_FOOL": 80 + 320}
    train = windows_of({role: ROLES[role][: cuts.get(role)] for role in sorted(ROLES)})
    test = windows_of({role: ROLES[role][cut:] for role, cut in cuts.items()})
    assert len(test) == 40 + 1
    hub.publish("flwrlabs/shakespeare", plays)
    copies = [shakespeare(plays), shakespeare(download=True), shakespeare()]
    datasets.load_dataset("flwrlabs/shakespeare").save_to_disk(tmp_path / "saved")
    for data in (*copies, shakespeare(tmp_path / "saved")):
        assert examples_of(data) == [train, test]
        assert (data.num_classes, data.num_tokens, data.learnt) == (80, 80, ())
    whole = shakespeare(plays / "shakespeare.csv", test_fraction=0)
    assert whole.x_test is None and len(whole.x_train) == 1402


def test_interleaved_roles_and_other_characters(tmp_path):
    roles = {"A": speech(300, 0) + "<|", "B": speech(302, 1)}
    rows = windows_of(roles)
    mixed = [row for pair in zip(rows[:222], rows[222:], strict=True) for row in pair]
    data = shakespeare(write_shakespeare(tmp_path, mixed), test_fraction=0.5)
    assert examples_of(data) == [rows[:111] + rows[222:333], rows[191:222] + rows[413:]]
    assert data.vocabulary.characters == "".join(sorted({*roles["A"], *roles["B"]}))
    assert data.learnt == ("the characters of the texts",)


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        (windows_of(ROLES)[::-1], r"1398 of 1402 windows do not continue the previous window"),
        ([*windows_of(ROLES)[:9], ("A", "short", "a")], r"x in row 9 is 'short', not ASCII of"),
        ([("A", "a" * 78 + "é", "a")], r"x in row 0 is 'a+é', not ASCII of length 80"),
        ([("A", "a" * 80, "")], r"y in row 0 is '', not ASCII of length 1"),
        ([("A", "a" * 80)], r"cannot read .*shakespeare\.csv as CSV"),
        ([], r"there are no examples"),
    ],
)
def test_other_windows_are_refused(tmp_path, rows, message):
    with pytest.raises(ValueError, match=message):
        shakespeare(write_shakespeare(tmp_path, rows))


def test_a_run_on_shakespeare_equals_one_on_leaf_files(summary, here, plays):
    for part, rows in zip(("train", "test"), examples_of(shakespeare(plays)), strict=True):
        users = {role: {"x": [], "y": []} for role, _, _ in rows}
        for role, x, y in rows:
            users[role]["x"].append(x)
            users[role]["y"].append(y)
        sizes = [len(user["y"]) for user in users.values()]
        (here / part).mkdir()
        content = {"users": [*users], "num_samples": sizes, "user_data": users}
        (here / part / "data.json").write_text(json.dumps(content))
    short = "rounds=1", "H=1", "model.hidden=4", "model.layers=1", "runtime=loop"
    ours = summary("dataset=shakespeare", f"dataset.path={plays}", *short)
    leaf = summary("dataset=leaf", "dataset.path=.", "model=char_lstm", *short)
    assert ours["config"]["K"] == 4
    for key in ("train_loss", "test_loss", "test_accuracy"):
        assert ours[key] == leaf[key]


@pytest.mark.parametrize(
    ("given", "key"),
    [
        ("evaluate.clients=true", None),
        ("dataset.validation_fraction=0.1", "dataset.validation_fraction"),
        ("partition=iid K=2 evaluate.clients=true", "evaluate.clients"),
    ],
)
def test_random_windows_of_shakespeare_must_be_accepted(plays, caplog, given, key):
    line = f"dataset=shakespeare dataset.path={plays} model=text_cnn {given}"
    if key:
        with pytest.raises(ConfigError, match=f"^{key} holds out random windows"):
            build(compose(line).cfg)
    build(compose(f"{line} accept=[seen_examples]").cfg)
    warned = [line.split()[0] for line in caplog.messages if "overlap the training" in line]
    assert warned == [key] * bool(key)
