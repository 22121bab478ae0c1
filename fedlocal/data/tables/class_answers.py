"""Convert a classifier's outputs to a table of predictions."""

import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import Frame
from fedlocal.utils.arrays import FloatArray


def tabulate_classes(outputs: FloatArray, classes: Sequence[str], name: str, index: Any) -> Frame:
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
    shares = np.exp(outputs - outputs.max(axis=1, keepdims=True))
    shares /= shares.sum(axis=1, keepdims=True)
    columns = {f"probability of {one}": shares[:, k] for k, one in enumerate(classes)}
    whole = all(re.fullmatch(r"0|-?[1-9]\d{0,17}", one) for one in classes)
    names = np.array(classes, dtype=object).astype(np.int64 if whole else object)
    return pd.DataFrame({name: names[shares.argmax(axis=1)], **columns}, index)
