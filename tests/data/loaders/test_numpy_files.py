"""Arrays in folders and under other usual names give what the plain .npz gives."""

import numpy as np
import pytest
import torch

from fedlocal.data import npz

X, Y = np.random.default_rng(0).random((6, 3)), np.array([0, 1, 2, 0, 1, 2])


@pytest.mark.parametrize(
    "names",
    [
        ("x_train", "y_train", "x_test", "y_test"),
        ("X_train", "Y_train", "X_test", "Y_test"),
        ("train_images", "train_labels", "test_images", "test_labels"),
        ("data", "target", "testing-data", "testing-target"),
    ],
)
def test_files_and_folders(tmp_path, names):
    arrays = dict(zip(names, (X[:4], Y[:4], X[4:], Y[4:]), strict=True))
    np.savez(tmp_path / "d.npz", **arrays)
    (tmp_path / "d").mkdir()
    for name, array in arrays.items():
        np.save(tmp_path / "d" / f"{name}.npy", array)
    for path in (tmp_path / "d.npz", tmp_path / "d"):
        data = npz(path)
        assert torch.equal(torch.cat([data.x_train, data.x_test]), torch.from_numpy(X))
        assert data.y_train.tolist() == [0, 1, 2, 0] and data.y_test.tolist() == [1, 2]


def test_a_pair_is_the_train_set(tmp_path):
    np.save(tmp_path / "x.npy", X)
    np.save(tmp_path / "y.npy", Y)
    assert len(npz(tmp_path).x_train) == 6 and npz(tmp_path).x_test is None
    with pytest.raises(ValueError, match=r"x\.npy is one array; give the folder"):
        npz(tmp_path / "x.npy")
    np.save(tmp_path / "x_train.npy", X)
    with pytest.raises(ValueError, match="x and x_train may both be x_train; rename one"):
        npz(tmp_path)


def test_names_as_classes_and_owners(tmp_path, caplog):
    owners, y = np.array(["Ost", "West", "Ost"] * 2), np.array(["well", "ill"] * 3)
    np.savez(tmp_path / "d.npz", x_train=X, y_train=y, client_ids=owners)
    data = npz(tmp_path / "d.npz")
    assert data.y_train.tolist() == [1, 0] * 3 and data.client_ids.tolist() == [0, 1, 0] * 2
    assert "client_ids are numbered by name: Ost, West" in caplog.text


@pytest.mark.parametrize("kind", ["U", "S", "O"])
@pytest.mark.parametrize("name", ["", "d.npz"])
def test_names_of_classes(tmp_path, kind, name):
    y = np.array(["ant", "bee", "cat"], kind)[Y]
    np.savez(tmp_path / "d.npz", x=X, y=y)
    np.save(tmp_path / "x.npy", X)
    np.save(tmp_path / "y.npy", y)
    if kind == "O":
        with pytest.raises(ValueError, match=r"Python objects, .* numpy.asarray\(y, dtype=str\)"):
            npz(tmp_path / name)
    else:
        assert npz(tmp_path / name).y_train.tolist() == Y.tolist()
