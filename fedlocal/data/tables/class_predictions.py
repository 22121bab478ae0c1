"""Convert a classifier's outputs to a table of predictions."""

import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import Frame
from fedlocal.utils.arrays import FloatArray


def tabulate_class_predictions(
    outputs: FloatArray, classes: Sequence[str], name: str, index: Any
) -> Frame:
    """Return a data frame with each row's predicted class and the probability of every class.

    Args:
        outputs: Logits or log-probabilities, [n, classes], or the second class's logit, [n, 1].
        classes: Class names. Predictions are integers if all names are integers.
        name: Name of the column of predictions.
        index: Index of the returned frame.
    """
    import pandas as pd

    if outputs.shape[1] == 1:
        outputs = np.concatenate([np.zeros_like(outputs), outputs], axis=1)
    probabilities = np.exp(outputs - outputs.max(axis=1, keepdims=True))
    probabilities /= probabilities.sum(axis=1, keepdims=True)
    columns = {
        f"probability of {class_name}": probabilities[:, k] for k, class_name in enumerate(classes)
    }
    are_integers = all(re.fullmatch(r"0|-?[1-9]\d{0,17}", class_name) for class_name in classes)
    names = np.array(classes, dtype=object).astype(np.int64 if are_integers else object)
    return pd.DataFrame({name: names[probabilities.argmax(axis=1)], **columns}, index)
