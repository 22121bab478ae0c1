"""Data sets of Hugging Face: as clients in Python, and saved ones as a dataset."""

import struct
import zlib

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import fedlocal
from fedlocal import Clients
from fedlocal.builders.run import build
from fedlocal.data import huggingface
from fedlocal.data.examples import examples_to_tensors
from fedlocal.data.loaders.custom import as_dataset
from fedlocal.settings.compose import compose
from strategies import local_sgd
from tests.support.data.huggingface import (
    pytestmark,  # noqa: F401
    saved,
    table,
)

GREY = [
    Image.fromarray(np.random.default_rng(k).integers(0, 256, (2, 3), np.uint8)) for k in range(4)
]


def test_partitions_train_as_pairs_do(caplog):
    x = np.random.default_rng(1).normal(size=(12, 2)).astype("float32")
    y = np.array([0, 1, 1] * 4)
    whole = table(x=x, label=y)
    model = nn.Linear(2, 2)

    def params(clients, test):
        run = fedlocal.simulate(
            model, clients, local_sgd(), rounds=2, test=test, progress=False, device="cpu"
        )
        return run.params, run.history[-1]["test_loss"]

    parts = [whole.shard(2, k, contiguous=True) for k in range(2)]
    found = params(parts, whole.select([7, 3]))
    assert caplog.messages.count("columns of the clients: target label, input x") == 1
    right = params([(x[:6], y[:6]), (x[6:], y[6:])], (x[[7, 3]], y[[7, 3]]))
    assert torch.equal(found[0], right[0]) and found[1] == right[1]


@pytest.mark.parametrize("mode", ["L", "RGB", "RGBA"])
def test_pictures_are_those_of_to_tensor(mode):
    from torchvision.transforms.functional import to_tensor

    given = table(
        "kind", img=[each.convert(mode) for each in GREY], kind=[0, 2, 1, 0], user=[7] * 4
    )
    x, y = examples_to_tensors(given, "client 0")
    rgb = [each.convert("L" if mode == "L" else "RGB") for each in GREY]
    assert torch.equal(x, torch.stack([*map(to_tensor, rgb)])) and y.tolist() == [0, 2, 1, 0]


def test_a_transform_is_applied():
    def flat(batch):
        return {**batch, "img": [torch.ones(6) * len(each.mode) for each in batch["img"]]}

    given = table(img=GREY, label=[0, 1, 1, 0])
    x, y = examples_to_tensors(given.with_transform(flat), "client 0")
    assert torch.equal(x, torch.ones(4, 6)) and y.tolist() == [0, 1, 1, 0]
    lost = given.with_transform(lambda batch: {"x": batch["img"]})
    with pytest.raises(ValueError, match=r"^client 0: the transform returns x without img, label;"):
        examples_to_tensors(lost, "client 0")


def test_numbers_keep_their_precision_and_order():
    exact = 1 + 2.0**-40
    given = table(age=[61, 40, 3], dose=[exact, 2, 3], id=[5, 6, 7], target=[0.5, 1, 2])
    x, y = examples_to_tensors(given.select([2, 0]), "client 0")
    assert x.tolist() == [[3, 3], [61, exact]] and y.tolist() == [2, 0.5]
    nested = table(x=[[[1.5, exact]], [[3, 4]]], label=[1, 0])
    assert examples_to_tensors(nested, "client 0")[0].tolist() == [[[1.5, exact]], [[3, 4]]]
    tokens = table(text=["a b", "b a"], input_ids=[[1, 2], [2, 1]], label=[1, 0])
    assert examples_to_tensors(tokens, "client 0")[0].dtype == torch.int64


@pytest.mark.parametrize(
    ("classes", "values", "message"),
    [
        ("", {"a": [1.0], "b": [0]}, r"which column is the target\? There are a \(number\), b \("),
        ("fine", {"img": GREY[:1], "fine": [0], "label": [1]}, r"which column is the target\?"),
        (
            "y",
            {"job": ["x"], "age": [3], "y": [0]},
            r"which columns are the input for the target y",
        ),
        (
            "",
            {"x": [1.0], "label": ["cat"]},
            r'the target label is text; .*\.class_encode_column\("label"\)$',
        ),
        ("", {"text": ["a b"], "label": [0]}, r"the input text is text; add its tokens"),
        ("", {"x": [[1.0], [1.0, 2]], "label": [0, 1]}, r"x has lists of 1 to 2 numbers; pad"),
        (
            "",
            {"x": [1.0, 2], "label": [0, None]},
            r"label has 1 missing values, the first in row 1",
        ),
        (
            "",
            {"img": [GREY[0], GREY[1].resize((9, 9))], "label": [0, 1]},
            r"img has 2 sizes of images, from \(3, 2\) to \(9, 9\); set dataset\.size=32, or",
        ),
        (
            "",
            {"img": [GREY[0].convert("I;16")], "label": [0]},
            r"img in row 0 is of mode I;16; grayscale or RGB images of 8 bits",
        ),
    ],
)
def test_what_is_asked_or_refused(classes, values, message):
    with pytest.raises(ValueError, match=f"^client 0: {message}"):
        examples_to_tensors(table(classes, **values), "client 0")


def test_a_function_may_return_them():
    whole = table(x=[[1.0, 2], [3, 4], [5, 6]], label=[0, 1, 1])
    data = as_dataset((whole, whole.select([2])), "mine.make")
    assert data.x_train.tolist() == [[1, 2], [3, 4], [5, 6]] and data.y_test.tolist() == [1]


def test_parts_are_no_clients():
    import datasets

    whole = table(x=[1.0, 2], label=[0, 1])
    parts = datasets.DatasetDict(train=whole, test=whole)
    with pytest.raises(
        ValueError, match=r"^clients is a DatasetDict of train, test; pass a list of"
    ):
        Clients.of(parts)
    with pytest.raises(ValueError, match=r"^client 0 is a DatasetDict of train, test; pass one"):
        Clients.of([parts])
    with pytest.raises(ValueError, match=r"^clients is a Dataset; pass a list"):
        Clients.of(whole)


def test_a_saved_set_with_splits_and_writers(tmp_path):
    rows = {"image": GREY, "writer": ["b", "a", "b", "c"], "character": [0, 2, 1, 0]}
    whole = table("character", **rows)
    hidden = table(image=GREY[:1], writer=["a"], character=[-1]).cast(whole.features)
    path = saved(tmp_path / "d", train=whole, test=hidden, validation=whole.select([3, 1]))
    data = huggingface(path, client="writer")
    x, y = examples_to_tensors(whole, "client 0")
    assert torch.equal(data.x_train, x) and torch.equal(data.y_train, y)
    assert torch.equal(data.x_test, x[[3, 1]]) and data.y_test.tolist() == [0, 2]
    assert data.client_ids.tolist() == [1, 0, 1, 2] and data.test_client_ids.tolist() == [2, 0]
    assert data.client_names == ["a", "b", "c"] and data.num_classes == 3 and data.x_val is None
    assert huggingface(path, size=5).input_shape == (1, 5, 5)
    line = f"dataset=huggingface dataset.path={path} dataset.client=writer"
    assert build(compose(line).cfg).simulation.clients.names == ("a", "b", "c")


def test_a_saved_set_of_texts(tmp_path):
    texts = ["good film", "bad film", "good good", "bad"] * 5
    whole = table(text=texts, label=["pos", "neg", "pos", "neg"] * 5)
    data = huggingface(saved(tmp_path / "d", all=whole), length=3)
    assert (len(data.x_train), len(data.x_test), data.num_classes) == (16, 4, 2)
    assert data.num_tokens == 5 and int(data.x_train.max()) == 4
    # The class follows from the last word: good is 2 or 3.
    word = {(int(x[-2]), int(y)) for x, y in zip(data.x_train, data.y_train, strict=True)}
    assert len(word) == 3


def test_a_saved_set_of_numbers(tmp_path):
    whole = table(a=[1.5, 2, 3, 4, 5], b=[1, 2, 3, 4, 5], y=[0.5, 1, 1.5, 2, 2.5])
    data = huggingface(saved(tmp_path / "d", all=whole), drop=["a"], test_fraction=0.2)
    assert data.num_classes is None and data.y_train.shape == (4, 1)
    assert torch.equal(data.x_train, 2 * data.y_train)


def test_saved_sets_that_are_refused(tmp_path):
    path = saved(tmp_path / "d", all=table(a=[1.0], b=[0]))
    with pytest.raises(ValueError, match=r"which column is the target\?.*; set dataset\.target="):
        huggingface(path)
    with pytest.raises(ValueError, match=r"there is no column hospitl"):
        huggingface(path, target="b", client="hospitl")
    with pytest.raises(ValueError, match=r"write it with \.save_to_disk"):
        huggingface(tmp_path)
    with pytest.raises(FileNotFoundError, match=r"no folder .*; save_to_disk writes one"):
        huggingface(tmp_path / "none")


def test_parquet_files_of_the_hub(tmp_path):
    parts = {
        "train-00000-of-00002": [0, 1],
        "train-00001-of-00002": [2],
        "test-00000-of-00001": [1],
    }
    (tmp_path / "data").mkdir()
    for name, labels in parts.items():
        pictures = table("label", image=[GREY[label] for label in labels], label=labels)
        pictures.to_parquet(tmp_path / f"data/{name}.parquet")
    data = huggingface(tmp_path)
    assert (data.y_train.tolist(), data.y_test.tolist(), data.num_classes) == ([0, 1, 2], [1], 3)
    assert torch.equal(data.x_test[0], data.x_train[1]) and data.x_train.shape == (3, 1, 2, 3)


def pictures(picture, mode=None):
    """Return a data set of one picture, which `datasets` converts to this mode."""
    import datasets

    return table(img=[picture], label=[0]).cast_column("img", datasets.Image(mode=mode))


@pytest.mark.parametrize("mode", [None, "RGB"])
def test_cmyk_becomes_rgb_with_a_line(caplog, mode):
    x, _ = examples_to_tensors(
        pictures(Image.new("CMYK", (1, 1), (0, 255, 255, 0)), mode), "client 0"
    )
    assert x.flatten().tolist() == [1, 0, 0] and "img: 1 images are CMYK" in caplog.text


def test_grey_of_16_bits_is_not_cut_off_at_white():
    deep = Image.fromarray(np.full((2, 2), 4000, np.uint16))
    with pytest.raises(
        ValueError, match=r"row 0 is of mode I;16; .* scale other images to 0\.\.255"
    ):
        examples_to_tensors(pictures(deep, "RGB"), "client 0")


def test_colours_of_16_bits_lose_their_low_byte_with_a_line(caplog):
    # Pillow writes no such file.
    header = b"IHDR" + struct.pack(">IIBBBBB", 1, 1, 16, 2, 0, 0, 0)
    chunks = (header, b"IDAT" + zlib.compress(b"\0\xff\0\0\xff\0\0"), b"IEND")
    png = b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(each) - 4) + each + struct.pack(">I", zlib.crc32(each))
        for each in chunks
    )
    x, _ = examples_to_tensors(pictures({"bytes": png, "path": None}), "client 0")
    assert x.flatten().tolist() == [1, 0, 0] and "1 images have 16 bits" in caplog.text
