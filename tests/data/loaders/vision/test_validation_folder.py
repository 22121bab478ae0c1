"""An image folder's val/ next to test/ is the validation set, and changes no other set."""

import shutil

import numpy as np
import pytest
import torch
from PIL import Image

from fedlocal.builders.data import build_dataset
from fedlocal.data import imagefolder
from fedlocal.data.lazy.inputs import materialize_if_streamed
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from tests.support.strategies_in_conf import composed

pytestmark = pytest.mark.extended


def write_images(root, classes=("ant", "bee")):
    rng = np.random.default_rng(0)
    for folder in (root / part / name for part in ("train", "val", "test") for name in classes):
        folder.mkdir(parents=True)
        for index, pixels in enumerate(rng.integers(256, size=(4, 2, 2, 3), dtype="uint8")):
            Image.fromarray(pixels).save(folder / f"{index}.png")


@pytest.mark.parametrize(("stream", "name"), [(False, "val"), (True, "Validation")])
def test_it_has_the_scaling_and_the_labels_of_the_other_sets(tmp_path, caplog, stream, name):
    write_images(tmp_path)
    shutil.rmtree(tmp_path / "val")
    shutil.copytree(tmp_path / "test/bee", tmp_path / name / "bee")
    data = imagefolder(tmp_path, 2, normalize="standard", stream=stream)
    assert data.y_val.tolist() == [1] * 4 and not caplog.messages
    assert materialize_if_streamed(data.x_val).equal(materialize_if_streamed(data.x_test)[4:])


DAMAGES = {
    "lacks its classes cat": lambda val: (val / "bee").rename(val / "cat"),
    "2.png as an image": lambda val: (val / "bee/2.png").write_bytes(b"cut"),
    "outside of the class folders": lambda val: (val / "bee/2.png").rename(val / "2.png"),
    "any class folder": lambda val: (shutil.rmtree(val), val.mkdir()),
    "same folder as test": lambda val: (shutil.rmtree(val), val.symlink_to("test")),
}


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("reason", DAMAGES)
def test_an_unusable_folder_only_warns(tmp_path, caplog, reason, stream):
    write_images(tmp_path)
    DAMAGES[reason](tmp_path / "val")
    data = imagefolder(tmp_path, 2, stream=stream)
    (message,) = caplog.messages
    assert data.x_val is None and "has val, not read: " in message and reason in message


@pytest.mark.parametrize(
    ("settings", "count"),
    [
        ("normalize=standard", 16),
        ("limit=24", 12),
        ("limit=24 validation_fraction=0.5", 6),
        ("folds=2 fold=0", 16),
        ("held_out=bern", 0),
    ],
)
def test_training_and_test_rows_stay(tmp_path, settings, count):
    write_images(tmp_path, ("basel/ant", "basel/bee", "bern/ant", "bern/bee"))
    keys = (f"path={tmp_path}", "size=2", "clients=true", *settings.split())
    line = ("dataset=imagefolder", *(f"++dataset.{key}" for key in keys))
    data = build_dataset(composed(*line))
    shutil.rmtree(tmp_path / "val")
    without = build_dataset(composed(*line))
    for name in ("x_train", "y_train", "x_test", "y_test"):
        assert torch.equal(getattr(data, name), getattr(without, name))
    assert (0 if data.y_val is None else len(data.y_val)) == count


def test_python_reads_it_by_default(tmp_path):
    write_images(tmp_path)
    data = imagefolder(tmp_path, size=2)
    assert data.y_val.tolist() == [0] * 4 + [1] * 4 and len(data.x_val) == 8


def test_a_site_warns_that_it_does_not_read_it(tmp_path, caplog):
    write_images(tmp_path)
    assert read_local_dataset(tmp_path, may_split=True).x_val is None
    assert caplog.messages == [f"dataset imagefolder: {tmp_path} has val, not read"]


def test_a_users_limit_counts_the_validation_set(tmp_path):
    write_images(tmp_path)
    target = f"dataset._target_={__name__}.load_images"
    line = "dataset=own", target, f"++dataset.path={tmp_path}", "++dataset.limit=12"
    data = build_dataset(composed(*line))
    assert [*map(len, (data.y_train, data.y_val, data.y_test))] == [4, 4, 4]


def load_images(path):
    return imagefolder(path, 2)
