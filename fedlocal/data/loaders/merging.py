"""Merge the test set into the training set, for protocols that split each client's examples."""

from dataclasses import replace

import numpy as np
import torch

from fedlocal.data.dataset import Dataset
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def merge_test_into_train(data: Dataset) -> Dataset:
    """Return a copy of the dataset whose test examples are moved to the end of the training set.

    Raises:
        ValueError: The training examples have client ids, and the test examples have none.
    """
    if data.x_test is None or data.y_test is None:
        log.warning("dataset.merge_test has no effect: %s has no test set", data.name)
        return data
    ids = data.client_ids
    if ids is not None:
        if data.test_client_ids is None:
            raise ValueError(
                f"dataset.merge_test needs the client of each test example, since {data.name} has"
                " client_ids; add test_client_ids"
            )
        ids = np.concatenate([ids, data.test_client_ids])
    return replace(
        data,
        x_train=torch.cat([data.x_train, data.x_test]),
        y_train=torch.cat([data.y_train, data.y_test]),
        client_ids=ids,
        x_test=None,
        y_test=None,
        test_client_ids=None,
    )
