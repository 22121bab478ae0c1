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

from fedlocal.data.hf_columns import column_of, find_target, is_hugging_face


def join_labels(sets: Sequence[Any], known: dict[int, Tensor | None]) -> Tensor | None:
    """Concatenate the class labels that datasets list, as in `targets`; None unless all do.

    Args:
        sets: The datasets.
        known: Cache of each visited dataset's labels, by `id`; clients may share a dataset.
    """
    for given in sets:
        if id(given) not in known:
            known[id(given)] = _find_labels(given, known)
    found = [labels for given in sets if (labels := known[id(given)]) is not None]
    return torch.cat(found) if len(found) == len(sets) else None


def _find_labels(given: Any, known: dict[int, Tensor | None]) -> Tensor | None:
    """Return a dataset's class labels [n] from its `targets`, `labels` or target column; or None.

    `known` caches the labels of wrapped datasets by `id`.
    """
    if isinstance(given, ConcatDataset):
        return join_labels(given.datasets, known)
    if isinstance(given, Subset):
        whole = join_labels([given.dataset], known)
        return None if whole is None else whole[torch.as_tensor(given.indices, dtype=torch.int64)]
    if is_hugging_face(given):
        try:
            listed = column_of(given, find_target(given) or "", "dataset")
        except ValueError:
            return None
    else:
        listed = getattr(given, "targets", getattr(given, "labels", None))
    try:
        labels = np.asarray(listed)
    except (RuntimeError, TypeError, ValueError):
        return None
    is_transformed = getattr(given, "target_transform", None) is not None
    if is_transformed or labels.dtype.kind not in "iu" or labels.shape != (len(given),):
        return None
    return torch.from_numpy(labels.astype(np.int64))


def find_file(given: Any, index: int) -> str | None:
    """Return the path of an example if its set lists `samples`, as an `ImageFolder` does."""
    if isinstance(given, Subset):
        return find_file(given.dataset, given.indices[index])
    if isinstance(given, ConcatDataset):
        part = bisect_right(given.cumulative_sizes, index)
        return find_file(given.datasets[part], index - [0, *given.cumulative_sizes][part])
    samples = getattr(given, "samples", None)
    if not isinstance(samples, list) or len(samples) != len(given):
        return None
    path = next(iter(samples[index]), None) if isinstance(samples[index], tuple) else None
    return str(path) if isinstance(path, str | PathLike) else None


def digest_files(files: Iterable[str]) -> bytes:
    """Hash the files' names and sizes, but not folders and times, which change in a copy."""
    digest = hashlib.sha256()
    for file in map(Path, files):
        # A set may list names that are no paths.
        with suppress(OSError, ValueError):
            digest.update(f"{file.name!a} {file.stat().st_size}\n".encode())
    return digest.digest()
