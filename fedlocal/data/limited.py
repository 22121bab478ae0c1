"""A part of a data set, for a quick try."""

import logging
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.dataset import Dataset
from fedlocal.utils.arrays import IntArray

log = logging.getLogger(__name__)

# Examples that natural clients have on average, at least; partitions have the same minimum.
_OF_EACH = 10


def limited(dataset: Dataset, limit: int, by_place: bool = False) -> Dataset:
    """Return the data set with this number of examples, the same in every run.

    The train set, the test set and the validation set share them in proportion, and within each set
    the natural clients, or else the classes; all of these keep an example where the number
    suffices. Where natural clients would have fewer than ten examples on average, a part of the
    clients stays.

    Args:
        dataset: The whole one.
        limit: Examples of all sets together.
        by_place: Whether classes count as one, so that no label decides on other examples.

    Raises:
        ValueError: Fewer than 2 examples, or data that are on other machines.
    """
    if limit < 2:
        raise ValueError(f"dataset.limit must be at least 2 examples, got {limit}")
    if dataset.here is not None:
        raise ValueError("dataset.limit cannot be taken from examples on other machines")
    owners = {"train": dataset.client_ids, "test": dataset.test_client_ids, "val": None}
    sets = {part: y for part in owners if (y := getattr(dataset, f"y_{part}")) is not None}
    total = sum(map(len, sets.values()))
    if limit >= total:
        return dataset
    rng = np.random.default_rng(0)
    clients = np.unique([] if dataset.client_ids is None else dataset.client_ids)
    kept = rng.permutation(clients)[: max(1, limit // _OF_EACH)]
    # Of the whole set only.
    changed: dict[str, Any] = {"optimum": None}
    for part, y in sets.items():
        ids = owners[part]
        rows = np.arange(len(y)) if ids is None else np.flatnonzero(np.isin(ids, kept))
        classes = np.zeros(len(y))
        if dataset.num_classes and not by_place:
            classes = y.numpy(force=True)
        groups = classes if ids is None else ids
        rows = rows[_some(groups[rows], max(1, round(limit * len(y) / total)), rng)]
        changed |= {f"x_{part}": getattr(dataset, f"x_{part}")[rows], f"y_{part}": y[rows]}
        if part == "train" and dataset.ties is not None:
            changed["ties"] = dataset.ties.take(rows)
        if ids is not None:
            changed["client_ids" if part == "train" else "test_client_ids"] = ids[rows]
    fewer = f", {len(kept):,} of {len(clients):,} clients" if len(kept) < len(clients) else ""
    used = sum(len(changed[f"y_{part}"]) for part in sets)
    log.warning("dataset.limit: %s of %s examples%s", f"{used:,}", f"{total:,}", fewer)
    return replace(dataset, **changed)


def _some(groups: NDArray[Any], count: int, rng: np.random.Generator) -> IntArray:
    """Return sorted indices of `count` examples, of each group in proportion and at least one.

    Where there are more groups than that, some have none.
    """
    _, codes, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    order = rng.permutation(len(groups))
    order = order[np.argsort(codes[order], kind="stable")]
    # Place of each example among those of its group, from 0 to 1.
    starts = np.repeat(np.cumsum(sizes) - sizes, sizes)
    place = (np.arange(len(groups)) - starts) / np.repeat(sizes, sizes)
    return np.sort(order[np.lexsort((rng.random(len(groups)), place))[:count]])
