"""The table of a classifier's predictions."""

import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import Frame
from fedlocal.utils.arrays import FloatArray


def tabulate_classes(outputs: FloatArray, classes: Sequence[str], name: str, index: Any) -> Frame:
    """Return the predicted class and all probabilities; see `Preparation.answers`."""
    import pandas as pd

    if outputs.shape[1] == 1:
        outputs = np.concatenate([np.zeros_like(outputs), outputs], axis=1)
    shares = np.exp(outputs - outputs.max(axis=1, keepdims=True))
    shares /= shares.sum(axis=1, keepdims=True)
    columns = {f"probability of {one}": shares[:, k] for k, one in enumerate(classes)}
    whole = all(re.fullmatch(r"0|-?[1-9]\d{0,17}", one) for one in classes)
    names = np.array(classes, dtype=object).astype(np.int64 if whole else object)
    return pd.DataFrame({name: names[shares.argmax(axis=1)], **columns}, index)
