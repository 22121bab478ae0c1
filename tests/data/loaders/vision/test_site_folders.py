"""Hospitals' folders of images share a test folder, and may stay gray."""

import numpy as np
import pytest
import torch
from PIL import Image

import fedlocal
from fedlocal.data import imagefolder, on_nodes
from fedlocal.data.lazy.inputs import materialize_if_streamed

pytestmark = pytest.mark.extended

GRAY = np.arange(16, dtype=np.uint8).reshape(4, 4)


def write_images(root, *folders, classes=("healthy", "ill")):
    for folder in folders:
        for name in classes:
            (root / folder / name).mkdir(parents=True)
            for index in range(3):
                image = Image.fromarray(GRAY + 100 * (name == "ill") + index)
                image.save(root / folder / name / f"{index}.png")


@pytest.mark.parametrize(
    ("sites", "test", "path", "is_stated"),
    [
        ("train/", "test", ".", False),
        ("train/", "test", "train", True),
        ("train/", "central", ".", True),
        ("", "test", ".", True),
        ("", "central", ".", True),
    ],
)
def test_clients_share_a_test_folder(tmp_path, caplog, sites, test, path, is_stated):
    write_images(tmp_path, f"{sites}north", f"{sites}south", "val")
    write_images(tmp_path, test, classes=["ill"])
    stated = tmp_path / test if is_stated else None
    data = imagefolder(tmp_path / path, 4, clients=True, test=stated)
    assert data.client_names == ["north", "south"] and len(data.y_train) == 12
    assert data.y_test.tolist() == [1] * 3 and data.test_client_ids is None
    assert (data.y_val is not None) == (path == ".") and not caplog.messages


@pytest.mark.parametrize(
    ("folders", "options", "message"),
    [
        (("north", "test"), {"clients": True}, "give it as dataset.test"),
        (("train/north", "test/central"), {"clients": True}, "give it as dataset.test"),
        (("train", "train/test"), {"test": "train/test"}, "contains test or validation images"),
        (("north",), {"clients": True, "test": "north/ill"}, "contains test or validation images"),
        (("train",), {"test": "train"}, "contains test or validation images"),
        (("train",), {"channels": 2}, r"dataset.channels must be 1 \(gray\) or 3"),
    ],
)
def test_a_message_names_the_remedy(here, folders, options, message):
    write_images(here, *folders)
    with pytest.raises(ValueError, match=message):
        imagefolder(here, 4, **options)


@pytest.mark.parametrize("stream", [False, True])
def test_gray_images_keep_their_values_also_at_a_site(tmp_path, stream):
    write_images(tmp_path, ".")
    options = {"size": 4, "channels": 1, "stream": stream}
    simulated = imagefolder(tmp_path, test_fraction=0, **options)
    at_site = on_nodes(1, num_classes=2, own=str(tmp_path), **options)
    values = np.stack([GRAY + shade + index for shade in (0, 100) for index in range(3)])
    expected = torch.tensor((values[:, None] / 255 - 0.449) / 0.226).float()
    for data in (simulated, at_site):
        torch.testing.assert_close(materialize_if_streamed(data.x_train), expected)
    server = on_nodes(1, num_classes=2, sizes=[6], has_images=True, **options)
    assert server.scaling == at_site.scaling == simulated.scaling


def test_a_gray_model_is_told_the_key_and_predicts(cli, here):
    write_images(here, "train/north", "train/south", "test")
    (here / "mine.py").write_text(
        "from torch import nn\ndef net(): return nn.Sequential(nn.Conv2d(1, 2, 4), nn.Flatten())\n"
    )
    data = "dataset=imagefolder dataset.path=. dataset.clients=true dataset.size=4"
    given = f"{data} model=own model._target_=mine.net rounds=5 hydra.run.dir=.run".split()
    assert "dataset.channels=1" in cli(*given).err
    assert cli(*given, "dataset.channels=1").code == 0
    Image.new("RGB", (9, 9), (100, 110, 120)).save("tinted.png")
    answers = fedlocal.predict(".run", ["test/healthy/0.png", "tinted.png"])
    assert answers.iloc[:, 0].tolist() == ["healthy", "ill"]
