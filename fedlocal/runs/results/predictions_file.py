"""The file predictions.npz: the final or selected models' predictions of test examples."""

from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.files.checksums import verify_checksum
from fedlocal.utils.files.reading import wrap_parse_errors

# Placeholder for the predictions of a model that the run does not have.
NO_CLASS = -1
# With more clients, reports do not list each client, and no client's model is evaluated on the
# other clients' test sets.
MAX_LISTED_CLIENTS = 20
NO_GROUPS = np.zeros(0, np.int64)


class Predictions(NamedTuple):
    """Class predictions of M models for n test examples, as stored in predictions.npz.

    Row 0 predicts each example with the model that its client uses, global or personalized. If
    clients train without collaboration, further rows apply each client's model to all examples.

    Attributes:
        names: Names of the test sets: one per client, or a single test set, [C].
        client: Index in `names` of each example's test set, [n].
        target: True class of each example, [n].
        owners: The client that owns each model; "" for the first model, [M].
        predicted: Predicted classes, [M, n].
        logit: Log-odds of class 1 against class 0, [M, n]; empty with more than two classes.
        group: The group of each example, such as its patient, [n]; empty without groups.
    """

    names: NDArray[np.str_]
    client: IntArray
    target: IntArray
    owners: NDArray[np.str_]
    predicted: IntArray
    logit: FloatArray
    group: IntArray = NO_GROUPS

    def save(self, path: Path) -> None:
        """Write the predictions to a compressed .npz file."""
        np.savez_compressed(path, **self._asdict())


def load_predictions(path: Path) -> Predictions:
    """Read the predictions that `Predictions.save` wrote.

    Raises:
        ValueError: The file is damaged.
    """
    verify_checksum(path)
    with wrap_parse_errors(path, "the predictions of a run"), np.load(path) as arrays:
        stored = {"group": NO_GROUPS, **arrays}
        return Predictions(*(stored[name] for name in Predictions._fields))
