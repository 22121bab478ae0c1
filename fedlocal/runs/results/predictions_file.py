"""The file predictions.npz: the final models' predictions for each test example."""

from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checksums import check_unchanged
from fedlocal.utils.reading import parsing

# Predicted class where a model has none.
NO_CLASS = -1
# More clients are not told apart, and none of them is tested in the others.
MOST_CLIENTS = 20


class Predictions(NamedTuple):
    """Predictions of M models for n examples.

    The first model is the one that each example's client uses. The others are those of clients
    that train alone.

    Attributes:
        names: Names of the test sets: one per client, or a single test set, [C].
        client: Index in `names` of each example's test set, [n].
        target: Its class, [n].
        owners: The client that owns each model; "" for the first model, [M].
        predicted: Classes, [M, n].
        logit: Of class 1 against class 0, [M, n]; [0, n] for more classes.
    """

    names: NDArray[np.str_]
    client: IntArray
    target: IntArray
    owners: NDArray[np.str_]
    predicted: IntArray
    logit: FloatArray

    def save(self, path: Path) -> None:
        """Write the file."""
        np.savez_compressed(path, **self._asdict())


def load_predictions(path: Path) -> Predictions:
    """Read the file.

    Raises:
        ValueError: It is damaged.
    """
    check_unchanged(path)
    with parsing(path, "the predictions of a run"), np.load(path) as arrays:
        return Predictions(*(arrays[name] for name in Predictions._fields))
