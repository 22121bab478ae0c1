"""Warn when sets that are joined by class number give the same number to different classes."""

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from torch.utils.data import ConcatDataset, DataLoader, Subset

from fedlocal.data.hf_columns import find_target, is_hugging_face
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_ONE_LIST = "give all of them one list of classes"


def compare_dataset_classes(sets: Mapping[str, Any]) -> None:
    """Compare the class names of Hugging Face and torchvision datasets, given by their roles."""
    _warn_of_conflict(_list_class_names(sets), _ONE_LIST)


def find_class_names(sets: Mapping[str, Any]) -> Sequence[str]:
    """Return the class names behind some sets, if any; raise ValueError if they conflict."""
    lists = _list_class_names(sets)
    if conflict := _find_conflict(lists):
        raise ValueError(f"{conflict} {_ONE_LIST}")
    return max(lists.values(), key=len)


def _list_class_names(sets: Mapping[str, Any]) -> dict[str, Sequence[str]]:
    return {name: _class_names(part) for named in sets.items() for name, part in _unwrap(*named)}


def compare_parquet_classes(files: Sequence[Path]) -> None:
    """Compare the class names that Hugging Face's `datasets` has stored in Parquet files."""
    files = [file for file in dict.fromkeys(files) if file.suffix == ".parquet" and file.is_file()]
    found = {file: _stored_class_names(file) for file in files} if len(files) > 1 else {}
    for column in dict.fromkeys(column for names in found.values() for column in names):
        lists = {f"{file}, column {column}": names.get(column, ()) for file, names in found.items()}
        _warn_of_conflict(lists, "store the names themselves, or use dataset=huggingface")


def _warn_of_conflict(lists: Mapping[str, Sequence[str]], advice: str) -> None:
    if conflict := _find_conflict(lists):
        log.warning("%s %s", conflict, advice)


def _find_conflict(lists: Mapping[str, Sequence[str]]) -> str:
    first = dict[int, tuple[str, str]]()
    for source, names in lists.items():
        for number, name in enumerate(names):
            other_source, other = first.setdefault(number, (source, name))
            if other != name:
                return (
                    f"class {number} is {other!r} in {other_source}, but {name!r} in {source};"
                    " labels are joined by number, so"
                )
    return ""


def _unwrap(name: str, given: Any) -> Iterator[tuple[str, Any]]:
    """Yield the datasets behind loaders, subsets and concatenations, with their names."""
    if isinstance(given, Subset | DataLoader):
        yield from _unwrap(name, given.dataset)
    elif isinstance(given, ConcatDataset):
        for number, part in enumerate(given.datasets):
            yield from _unwrap(f"part {number} of {name}", part)
    else:
        yield name, given


def _class_names(given: Any) -> Sequence[str]:
    """Return the names of a dataset's class numbers; none if a transform may renumber them."""
    if is_hugging_face(given):
        if given.format["type"] == "custom":
            return ()
        return getattr(given.features.get(find_target(given)), "names", None) or ()
    numbers = getattr(given, "class_to_idx", None)
    if not isinstance(numbers, dict) or getattr(given, "target_transform", None) is not None:
        return ()
    return [*numbers] if [*numbers.values()] == [*range(len(numbers))] else ()


def _stored_class_names(file: Path) -> dict[str, Sequence[str]]:
    try:
        from pyarrow.parquet import read_schema

        features = json.loads(read_schema(file).metadata[b"huggingface"])["info"]["features"]
        return {key: one["names"] for key, one in features.items() if "names" in one}
    except (ImportError, KeyError, TypeError, ValueError):
        # Another program has written the file, or it is no Parquet file despite its name.
        return {}
