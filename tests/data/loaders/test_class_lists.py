"""Sets that are joined by class number are compared by their class names."""

import pytest
from torch import nn
from torch.utils.data import Subset

from fedlocal import Clients, simulate
from fedlocal.data import csv
from fedlocal.data.loaders.custom import as_dataset
from strategies import fedavg
from tests.support.data.huggingface import pytestmark, table  # noqa: F401
from tests.support.data.user_files import pictures


def pets(*names):
    labels = [*names] * 6
    return table(a=[n / 7 for n in range(len(labels))], label=labels).class_encode_column("label")


def test_hugging_face_clients_and_test_sets():
    Clients.of([pets("cat", "dog"), pets("cat", "dog", "fox")])
    with pytest.raises(ValueError, match="class 0 is 'cat' in client 0, but 'dog' in client 1"):
        Clients.of([pets("cat", "dog"), pets("dog", "fox")])
    with pytest.raises(
        ValueError, match="'dog' in the train set of dataset mine, but 'fox' in the test set"
    ):
        as_dataset((pets("cat", "dog"), pets("cat", "fox")), "mine")


@pytest.mark.parametrize("role", ["test", "validation", "client_test"])
def test_the_evaluation_sets_of_simulate(role):
    other = pets("cat", "fox")
    sets = {role: [other] if role == "client_test" else other}
    with pytest.raises(ValueError, match=f"class 1 is 'dog' in client 0, but 'fox' in {role}"):
        simulate(nn.Linear(1, 2), [pets("cat", "dog")], fedavg(0.1, 1), 1, device="cpu", **sets)


def test_image_folders_as_clients(tmp_path):
    vision = pytest.importorskip("torchvision")
    for site in "ab":
        pictures(tmp_path / site)
    (tmp_path / "b/n01").rename(tmp_path / "b/n03")
    a, b = (vision.datasets.ImageFolder(tmp_path / s, vision.transforms.ToTensor()) for s in "ab")
    with pytest.raises(ValueError, match="class 0 is 'n01' in client 0, but 'n02' in client 1"):
        Clients.of([a, Subset(b, [0, 3])])


def test_parquet_files_as_tables(tmp_path):
    pets("cat", "dog").to_parquet(tmp_path / "north.parquet")
    pets("dog", "fox").to_parquet(tmp_path / "south.parquet")
    for options in ({}, {"path": tmp_path / "north.parquet", "test": tmp_path / "south.parquet"}):
        with pytest.raises(ValueError, match=r"north\.parquet, column label, but 'dog' in"):
            csv(**{"path": tmp_path, "target": "label"} | options)
