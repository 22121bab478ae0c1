"""The handwritten digits that are bundled with scikit-learn and need no download."""

from functools import cache
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import torch

from fedlocal.data.dataset import Dataset
from fedlocal.data.pixels import Pixels
from fedlocal.data.stratified_split import stratified_split

# Mean and std over all pixels of the 1,797 images, divided by 16. Not per pixel: some are always 0.
_MEAN = 0.3053
_STD = 0.3760


def digits(test_fraction: float = 0.2, seed: int = 0, flat: bool = True) -> Dataset:
    """Optical recognition of handwritten digits: 1,797 images of 8x8 pixels, 10 classes.

    Args:
        test_fraction: Fraction of each class to test on; 0.2 leaves 1,437 to train on.
        seed: Seed of the train/test split. Keep it fixed to compare runs on the same test set.
        flat: True gives [n, 64] for `mlp` and `logistic`; False [n, 1, 8, 8] for `cnn`.

    Returns:
        A `Dataset` with float32 inputs: value / 16, standardized over all pixels.

    Raises:
        ValueError: test_fraction out of [0, 1).

    Source: Alpaydin and Kaynak. 1998. https://doi.org/10.24432/C50P49
    """
    table = _read_digits_table()
    values = table[:, :-1].astype(np.float32)
    labels = table[:, -1].astype(np.int64)
    x = (torch.from_numpy(values) / 16.0 - _MEAN) / _STD
    x = x if flat else x.view(-1, 1, 8, 8)
    y = torch.from_numpy(labels)
    train, test = map(torch.from_numpy, stratified_split(labels, test_fraction, seed))
    scaling = None if flat else Pixels((_MEAN,), (_STD,))
    return Dataset(
        "digits",
        x[train],
        y[train],
        x[test],
        y[test],
        num_classes=10,
        learnt=(),
        set_aside=("test",),
        scaling=scaling,
    )


@cache
def _read_digits_table() -> np.ndarray:
    """Return the 64 pixels and the label of each image, [1797, 65].

    scikit-learn's data file is read directly, as importing scikit-learn is as slow as importing
    torch.
    """
    package = find_spec("sklearn")
    if package is None or package.origin is None:
        raise ModuleNotFoundError("dataset=digits needs scikit-learn; uv pip install scikit-learn")
    file = Path(package.origin).with_name("datasets") / "data/digits.csv.gz"
    return np.loadtxt(file, delimiter=",")
