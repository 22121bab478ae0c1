"""Segmentation masks in an .npz."""

import json
from pathlib import Path

import numpy as np
import pytest

from fedlocal.data import npz
from fedlocal.data.loaders.custom import as_dataset

X = np.random.default_rng(0).normal(size=(60, 3, 6, 5)).astype("float32")
Y = X.argmax(1)
MODEL = """
from torch import nn

def net(input_shape, num_outputs):
    return nn.Conv2d(input_shape[0], num_outputs, 1)
"""


@pytest.mark.parametrize(
    ("stored", "meant", "classes"),
    [
        (Y, Y, 3),
        (Y[:, None].astype("uint8"), Y, 3),
        (Y[..., None] + 1, Y, 3),
        (Y > 0, Y > 0, 2),
        (np.uint8(255) * (Y > 0), Y > 0, 2),
        (np.where(Y == 2, 255, Y).astype("uint8"), np.where(Y == 2, -100, Y), 2),
        (Y - 1, np.where(Y == 0, -100, Y - 1), 2),
        (np.array([0, 255, -1])[Y], np.where(Y == 2, -100, Y), 2),
    ],
    ids=["plain", "channel", "from 1", "bool", "white", "void", "minus 1", "white and minus 1"],
)
def test_masks_are_classes_of_pixels(tmp_path, stored, meant, classes):
    np.savez(tmp_path / "a.npz", x_train=X, y_train=stored, x_test=X[:5], y_test=stored[:5])
    found = npz(tmp_path / "a.npz")
    assert found.y_test is not None and (found.num_classes, found.has_labels) == (classes, False)
    assert np.array_equal(found.y_train, meant) and np.array_equal(found.y_test, meant[:5])


def test_masks_of_another_size_are_refused(tmp_path):
    np.savez(tmp_path / "a.npz", x=X, y=Y[:, :4])
    with pytest.raises(ValueError, match=r"segmentation masks are \[60, 6, 5\]"):
        npz(tmp_path / "a.npz")


def test_a_users_function_may_return_masks():
    assert as_dataset((X, Y, X, Y), "mine.data").num_classes == 3


@pytest.mark.extended
def test_a_run_learns_masks_with_unlabeled_pixels(cli):
    y = np.where(np.arange(5) < 2, 255, Y).astype("uint8")
    np.savez("a.npz", x_train=X[:50], y_train=y[:50], x_test=X[50:], y_test=y[50:])
    Path("segmenter.py").write_text(MODEL)
    line = "dataset=npz dataset.path=a.npz dataset.validation_fraction=0.1 K=2 rounds=8 lr=1"
    done = cli(*line.split(), "model=own", "model._target_=segmenter.net", "hydra.run.dir=run")
    assert done.code == 0 and "255 in the masks is read as an unlabeled pixel" in done.out, done
    assert json.loads(Path("run/summary.json").read_text())["test_accuracy"] > 0.9
