"""Find the labels and files that a `Dataset` lists, without reading its examples."""

import hashlib
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import suppress
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from fedlocal.data.hf_columns import find_target_column, is_hf_dataset, read_column_array


def concat_labels_without_loading(
    datasets: Sequence[Any], label_cache: dict[int, Tensor | None]
) -> Tensor | None:
    """Concatenate the class labels of several datasets without loading their examples.

    The labels come from an attribute `targets` or `labels`, as in torchvision, or from a Hugging
    Face target column. The result is None if any dataset has no usable labels there.

    Args:
        datasets: The datasets.
        label_cache: Cache of each visited dataset's labels, by `id`; clients may share a dataset.
    """
    for dataset in datasets:
        if id(dataset) not in label_cache:
            label_cache[id(dataset)] = _find_labels_without_loading(dataset, label_cache)
    found = [labels for dataset in datasets if (labels := label_cache[id(dataset)]) is not None]
    return torch.cat(found) if len(found) == len(datasets) else None


def _find_labels_without_loading(
    dataset: Any, label_cache: dict[int, Tensor | None]
) -> Tensor | None:
    """Return a dataset's class labels [n] without loading its examples, or None if impossible.

    The labels come from the attribute `targets` or `labels`, or from a Hugging Face target column.
    They must be one integer per example, with no `target_transform`. `label_cache` caches the
    labels of the datasets inside a `Subset` or `ConcatDataset` by `id`.
    """
    if isinstance(dataset, ConcatDataset):
        return concat_labels_without_loading(dataset.datasets, label_cache)
    if isinstance(dataset, Subset):
        whole = concat_labels_without_loading([dataset.dataset], label_cache)
        return None if whole is None else whole[torch.as_tensor(dataset.indices, dtype=torch.int64)]
    if is_hf_dataset(dataset):
        try:
            listed = read_column_array(dataset, find_target_column(dataset) or "", "dataset")
        except ValueError:
            return None
    else:
        listed = getattr(dataset, "targets", getattr(dataset, "labels", None))
    try:
        labels = np.asarray(listed)
    except RuntimeError, TypeError, ValueError:
        return None
    is_transformed = getattr(dataset, "target_transform", None) is not None
    if is_transformed or labels.dtype.kind not in "iu" or labels.shape != (len(dataset),):
        return None
    return torch.from_numpy(labels.astype(np.int64))


def find_example_file(dataset: Any, index: int) -> str | None:
    """Return the file path of the example at `index`, or None if the dataset does not tell.

    The path comes from the attribute `samples`, which torchvision's `ImageFolder` has.
    """
    if isinstance(dataset, Subset):
        return find_example_file(dataset.dataset, dataset.indices[index])
    if isinstance(dataset, ConcatDataset):
        part = bisect_right(dataset.cumulative_sizes, index)
        return find_example_file(
            dataset.datasets[part], index - [0, *dataset.cumulative_sizes][part]
        )
    samples = getattr(dataset, "samples", None)
    if not isinstance(samples, list) or len(samples) != len(dataset):
        return None
    path = next(iter(samples[index]), None) if isinstance(samples[index], tuple) else None
    return str(path) if isinstance(path, str | PathLike) else None


def hash_file_names_and_sizes(files: Iterable[str]) -> bytes:
    """Hash the base names and sizes of files, skipping those that cannot be accessed.

    Directories and modification times are left out, so that a copy of the data has the same hash.
    """
    digest = hashlib.sha256()
    for file in map(Path, files):
        # A set may list names that are no paths.
        with suppress(OSError, ValueError):
            digest.update(f"{file.name!a} {file.stat().st_size}\n".encode())
    return digest.digest()
