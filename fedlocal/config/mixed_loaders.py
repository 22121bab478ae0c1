"""Check partitions that give one client the examples of several `DataLoader`s."""

from typing import Any

import numpy as np

from fedlocal.config.partitions_used import Partition
from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.examples import LazyDataset
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def check_mixed_loaders(dataset: Dataset, partition: Partition) -> None:
    """Warn if the partition gives a client examples from torch `DataLoader`s with unequal options.

    Raises:
        ValueError: A client mixes other examples with those of a loader that has a weighted
            sampler, whose probabilities are defined only within that loader.
    """
    x = dataset.x_train
    if not isinstance(x, StreamedInputs) or dataset.here is not None:
        return
    examples = x.stream.examples
    if len(examples.sets) == 1 or not examples.loaders:
        return
    advice = "partition=natural without K keeps the loaders apart"
    differing = set[str]()
    for client, rows in enumerate(partition):
        sets = [
            examples.sets[at]
            for at in np.unique(examples.find_dataset_indices(x.rows[rows])).tolist()
        ]
        weighted = [one for one in sets if one.options and one.options.weights is not None]
        if weighted and len(sets) > 1:
            raise ValueError(
                f"client {client} gets examples of {len(sets)} sets, but the sampler of"
                f" {weighted[0].name} has probabilities only for its own; {advice}"
            )
        first, *others = map(_get_loader_options, sets)
        differing |= {key for other in others for key in first if other[key] != first[key]}
    if differing:
        log.warning(
            "the partition mixes DataLoaders that differ in %s, and the options of one loader then"
            " apply to examples of the others; %s",
            ", ".join(sorted(differing)),
            advice,
        )


def _get_loader_options(lazy_set: LazyDataset) -> dict[str, Any]:
    """Return a dataset's `collate_fn`, `drop_last` and samples per example and epoch, by name.

    These `DataLoader` options should agree between datasets whose examples go to the same client.
    """
    return {
        "collate_fn": lazy_set.collate,
        "drop_last": bool(lazy_set.options and lazy_set.options.drop_last),
        "draws per example": lazy_set.options.epoch_share if lazy_set.options else 1.0,
    }
