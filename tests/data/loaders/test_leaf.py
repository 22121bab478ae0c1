"""Data sets that LEAF has prepared: users with their examples in json files."""

import json

import numpy as np
import pytest
import torch
from PIL import Image

from fedlocal.builders.run import build
from fedlocal.data import leaf
from fedlocal.settings.compose import compose

INK = np.random.default_rng(0).random((6, 784)).round(4).tolist()


def write(folder, **users):
    """Write one json file of these users, each a pair (x, y)."""
    folder.mkdir(parents=True, exist_ok=True)
    content = {
        "users": [*users],
        "num_samples": [len(y) for _, y in users.values()],
        "user_data": {name: {"x": x, "y": y} for name, (x, y) in users.items()},
    }
    (folder / f"{next(iter(users))}.json").write_text(json.dumps(content))


@pytest.fixture
def femnist(tmp_path):
    """Return a folder of three writers in two files; one of them has test examples only."""
    write(tmp_path / "train", f0_2=(INK[:2], [3, 61]), f1_0=(INK[2:3], [0]))
    write(tmp_path / "train", a9=(INK[3:4], [5]))
    write(tmp_path / "test", f1_0=(INK[4:5], [1]), new=(INK[5:], [2]))
    return tmp_path


@pytest.mark.filterwarnings("ignore")
def test_writers_are_clients(femnist):
    data = leaf(femnist)
    assert torch.equal(data.x_train, torch.tensor(INK)[[3, 0, 1, 2]].view(4, 1, 28, 28))
    assert data.y_train.tolist() == [5, 3, 61, 0] and data.num_classes == 62
    assert data.client_names == ["a9", "f0_2", "f1_0", "new"]
    assert data.client_ids.tolist() == [0, 1, 1, 2] and data.test_client_ids.tolist() == [2, 3]
    job = build(compose(f"dataset=leaf dataset.path={femnist} rounds=1").cfg)
    assert job.simulation.clients.names == ("a9", "f0_2", "f1_0")


def test_windows_of_characters(tmp_path):
    write(tmp_path / "train", MACBETH=(["To b", "o be"], ["e", "!"]), LEAR=(["nay\n"], ["}"]))
    data = leaf(tmp_path)
    alphabet = "\n !\"&'(),-.0123456789:;>?ABCDEFGHIJKLMNOPQRSTUVWXYZ[]abcdefghijklmnopqrstuvwxyz}"
    assert data.num_classes == data.num_tokens == len(alphabet) == 80 and data.x_test is None
    assert ["".join(alphabet[i] for i in row) for row in data.x_train] == ["To b", "o be", "nay\n"]
    assert "".join(alphabet[i] for i in data.y_train) == "e!}"
    write(tmp_path / "test", BJÖRN=(["åben"], ["t"]))
    other = leaf(tmp_path)
    assert other.num_tokens == len({*"To be!nay\n}åt"})
    assert other.test_client_ids.tolist() == [2]


def test_tweets(tmp_path):
    def tweet(text):
        return ["1467810369", "Mon Apr 06", "NO_QUERY", "ann", text]

    write(tmp_path / "train", ann=([tweet("so sad"), tweet("So good!")], [0, 1]))
    write(tmp_path / "test", ben=([tweet("so so sad")], ["0"]))
    data = leaf(tmp_path)
    assert data.num_tokens == 3 and data.x_train.shape == (2, 25)
    assert data.x_train[:, -2:].tolist() == [[2, 1], [2, 1]]
    assert data.x_test[0, -3:].tolist() == [2, 2, 1] and data.y_test.tolist() == [0]


def test_faces(tmp_path):
    folder = tmp_path / "raw/img_align_celeba"
    folder.mkdir(parents=True)
    for shade in (0, 255):
        Image.new("RGB", (178, 218), (shade, shade, shade)).save(folder / f"{shade}.png")
    write(tmp_path / "train", u=(["255.png", "0.png"], [1, 0]))
    data = leaf(tmp_path)
    assert data.x_train.shape == (2, 3, 84, 84) and data.x_train.dtype == torch.uint8
    assert data.x_train[:, 0, 0, 0].tolist() == [255, 0] and data.pixels is not None


@pytest.mark.parametrize(
    ("x", "y", "message"),
    [
        ([[1.0, 2.0]], ["a"], "x must be lists of numbers, names of images or tweets"),
        (["abc", "ab"], ["d", "c"], "texts have different lengths"),
        ([[1.0], [1.0, 2.0]], [0, 1], "inhomogeneous"),
    ],
)
def test_other_sets_are_refused(tmp_path, x, y, message):
    write(tmp_path / "train", u=(x, y))
    with pytest.raises(ValueError, match=rf"u\.json as a file of LEAF \(.*{message}"):
        leaf(tmp_path)


def test_folders_and_counts(femnist):
    with pytest.raises(
        FileNotFoundError, match=r"no json files in .*train[/\\]train; LEAF's preproc"
    ):
        leaf(femnist / "train")
    file = femnist / "train/a9.json"
    file.write_text(file.read_text().replace("[1]", "[2]"))
    with pytest.raises(ValueError, match="user a9 has 1 x and 1 y, and num_samples is 2"):
        leaf(femnist)


def test_the_count_of_windows_has_those_that_leaf_leaves_out(tmp_path):
    for part in ("train", "test"):
        write(tmp_path / part, LEAR=(["To b", "o be"], ["e", "!"]))
    file = tmp_path / "test/LEAR.json"
    file.write_text(file.read_text().replace("[2]", "[81]"))
    assert len(leaf(tmp_path).y_test) == 2
    file.write_text(file.read_text().replace("[81]", "[80]"))
    with pytest.raises(ValueError, match="has 2 x and 2 y, and num_samples is 80"):
        leaf(tmp_path)


def test_whole_labels_may_be_written_as_floats(tmp_path):
    write(tmp_path / "train", a=([[0.5], [1.5]], [2.0, 0.0]), b=([[1.0]], [1]))
    assert leaf(tmp_path).y_train.tolist() == [2, 0, 1]
    write(tmp_path / "train", c=([[0.5]], [0.5]))
    with pytest.raises(ValueError, match="whole numbers as y"):
        leaf(tmp_path)
