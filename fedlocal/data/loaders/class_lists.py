"""Warn when datasets that are combined give the same class index to different classes."""

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from numbers import Integral
from pathlib import Path
from typing import Any

from torch.utils.data import ConcatDataset, DataLoader, Subset

from fedlocal.data.hf_columns import find_target, is_hugging_face
from fedlocal.data.tables.machines.class_numbering import Numbering, find_difference, number_names
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

ONE_LIST = "give all of them one list of classes"


def compare_dataset_classes(sets: Mapping[str, Any]) -> None:
    """Warn if Hugging Face or torch datasets, keyed by display name, number classes differently."""
    _warn_of_difference(list_numberings(sets), ONE_LIST)


def list_numberings(sets: Mapping[str, Any]) -> list[Numbering]:
    """Return the distinct class numberings (class name to index) of several datasets.

    `sets` maps a display name to a dataset, `DataLoader`, `Subset` or `ConcatDataset`.
    """
    return _collect_numberings(sets, {})


def _collect_numberings(sets: Mapping[str, Any], known: dict[int, Numbering]) -> list[Numbering]:
    """Return the distinct class numberings of datasets that are keyed by display name.

    `known` caches each dataset's numbering by `id`, since many subsets may share one dataset.
    """
    distinct = dict[object, Numbering]()
    for name, given in sets.items():
        for one in _find_numberings(name, given, known):
            distinct.setdefault((one.is_strict, *one.numbers.items()), one)
    return [*distinct.values()]


def compare_parquet_classes(files: Sequence[Path]) -> None:
    """Warn if the Hugging Face metadata of Parquet files number the classes differently."""
    files = [file for file in dict.fromkeys(files) if file.suffix == ".parquet" and file.is_file()]
    found = {file: _read_parquet_classes(file) for file in files} if len(files) > 1 else {}
    for column in dict.fromkeys(column for names in found.values() for column in names):
        numberings = (
            Numbering(f"{file}, column {column}", number_names(names.get(column, ())))
            for file, names in found.items()
        )
        _warn_of_difference(numberings, "store the names themselves, or use dataset=huggingface")


def _warn_of_difference(numberings: Iterable[Numbering], advice: str) -> None:
    """Log the first disagreement between two class numberings, followed by `advice`."""
    earlier = list[Numbering]()
    names = set[str]()
    for one in numberings:
        for other in earlier:
            if difference := find_difference(other, one):
                log.warning("%s; labels are joined by number, so %s", difference, advice)
                return
        # Thousands of clients are not compared in pairs.
        if one.numbers.keys() - names:
            earlier.append(one)
            names.update(one.numbers)


def _find_numberings(name: str, given: Any, known: dict[int, Numbering]) -> list[Numbering]:
    """Return the class numberings of the datasets that `given` wraps, or else of `given` itself.

    The result is empty if a `target_transform` may renumber the labels. `name` is the dataset's
    name in messages, and `known` caches numberings by `id`.
    """
    if _has_target_transform(given):
        return []
    parts = {}
    if isinstance(given, Subset | DataLoader):
        parts = {name: given.dataset}
    elif isinstance(given, ConcatDataset):
        parts = {f"part {number} of {name}": one for number, one in enumerate(given.datasets)}
    if id(given) not in known:
        known[id(given)] = _read_numbering(name, given)
    own = known[id(given)]
    if not own.numbers or any(map(_has_target_transform, parts.values())):
        return _collect_numberings(parts, known)
    read = getattr(type(given), "__getitem__", None)
    keeps_labels = read in (None, Subset.__getitem__, ConcatDataset.__getitem__)
    return (keeps_labels and _collect_numberings(parts, known)) or [own]


def _read_numbering(name: str, given: Any) -> Numbering:
    """Read a dataset's class numbering from its `ClassLabel`, `class_to_idx` or `classes`.

    For compatibility, `is_strict` is set only for the forms that fedlocal 0.7 checked.
    """
    if is_hugging_face(given):
        is_transformed = given.format["type"] == "custom"
        target = None if is_transformed else given.features.get(find_target(given))
        return Numbering(name, number_names(getattr(target, "names", None) or ()), is_strict=True)
    stated = _read_attribute(given, "class_to_idx")
    if isinstance(stated, Mapping) and all(map(_is_whole, stated.values())):
        numbers = {str(key): int(number) for key, number in stated.items() if number >= 0}
        is_wrapper = isinstance(given, Subset | DataLoader | ConcatDataset)
        is_ordered = [*stated.values()] == [*range(len(stated))]
        return Numbering(name, numbers, is_strict=is_ordered and not is_wrapper)
    names = _read_attribute(given, "classes")
    names = names.tolist() if hasattr(names, "tolist") else names
    # The attribute may also be a count, the labels that occur, or the label of each example.
    are_names = isinstance(names, list | tuple) and all(isinstance(one, str) for one in names)
    return Numbering(name, number_names(names) if are_names and len({*names}) == len(names) else {})


def _has_target_transform(given: Any) -> bool:
    return _read_attribute(given, "target_transform") is not None


def _is_whole(number: object) -> bool:
    return isinstance(number, Integral) or (isinstance(number, float) and number.is_integer())


def _read_attribute(given: Any, key: str) -> Any:
    # Training does not need the attribute, so a property that fails must not end the run.
    with suppress(Exception):
        return getattr(given, key)


def _read_parquet_classes(file: Path) -> dict[str, Sequence[str]]:
    """Return each column's class names from a Parquet file's Hugging Face metadata, if any."""
    try:
        from pyarrow.parquet import read_schema

        features = json.loads(read_schema(file).metadata[b"huggingface"])["info"]["features"]
        return {key: one["names"] for key, one in features.items() if "names" in one}
    except (ImportError, KeyError, TypeError, ValueError):
        # Another program has written the file, or it is no Parquet file despite its name.
        return {}
