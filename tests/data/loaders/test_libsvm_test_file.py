"""The official test file of a LIBSVM dataset."""

import pytest

from fedlocal.builders.data import build_dataset
from fedlocal.data import libsvm
from fedlocal.settings.compose import compose


@pytest.fixture
def files(tmp_path):
    (tmp_path / "a1a").write_text("-1 1:1\n+1 2:2\n")
    return tmp_path / "a1a", tmp_path / "a1a.t"


@pytest.mark.parametrize(
    ("line", "train", "test"),
    [
        ("+1 1:3", [[1, 0], [0, 2]], [[3, 0]]),
        ("+1 3:3", [[1, 0, 0], [0, 2, 0]], [[0, 0, 3]]),
        ("+1 0:3", [[0, 1, 0], [0, 0, 2]], [[3, 0, 0]]),
    ],
)
def test_both_files_share_features_and_classes(files, line, train, test):
    files[1].write_text(line)
    found = build_dataset(
        compose("dataset=libsvm dataset.path={} dataset.test={}".format(*files)).cfg
    )
    assert found.x_test is not None and found.y_test is not None
    assert (found.x_train.tolist(), found.x_test.tolist()) == (train, test)
    assert (found.y_train.tolist(), found.y_test.tolist(), found.set_aside) == ([0, 1], [1], ())


def test_an_unused_test_file_and_other_labels_are_named(files, caplog):
    files[1].write_text("0 1:3\n")
    libsvm(files[0], test_fraction=0)
    assert f"a1a.t is not read; dataset.test={files[1]} makes it the test set" in caplog.text
    assert libsvm(files[0], test=files[1]).num_classes == 3
    assert "lacks, and each becomes a separate class: 0" in caplog.text


def test_the_training_file_is_no_test_file(files):
    with pytest.raises(ValueError, match="is also the training file"):
        libsvm(files[0], test=files[0])
