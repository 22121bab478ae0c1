"""Check or unify the class lists and column types of datasets that are to be combined."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from numbers import Integral
from pathlib import Path
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, DataLoader, Subset

from fedlocal.data.hf_columns import find_target_column, is_hf_dataset
from fedlocal.data.loaders.names import ClassNumbering, check_class_numberings, index_class_names
from fedlocal.data.tables.columns import format_name_list
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

SHARED_CLASSES_ADVICE = "give all of them one list of classes"


def check_class_lists(datasets_by_name: Mapping[str, Any]) -> None:
    """Refuse datasets that will be combined if they number their classes differently."""
    check_class_numberings(list_class_numberings(datasets_by_name), SHARED_CLASSES_ADVICE)


def list_class_numberings(datasets_by_name: Mapping[str, Any]) -> list[ClassNumbering]:
    """Return the distinct class numberings (class name to index) of several datasets.

    `datasets_by_name` maps a display name to a dataset, `DataLoader`, `Subset` or `ConcatDataset`.
    """
    return _collect_class_numberings(datasets_by_name, {})


def _collect_class_numberings(
    datasets_by_name: Mapping[str, Any], cache: dict[int, ClassNumbering]
) -> list[ClassNumbering]:
    """Return the distinct class numberings of datasets, which are keyed by their display names.

    `cache` holds those read so far by dataset `id`, since many subsets may share one dataset.
    """
    distinct = dict[object, ClassNumbering]()
    for name, dataset in datasets_by_name.items():
        for numbering in _find_nested_class_numberings(name, dataset, cache):
            distinct.setdefault((numbering.is_strict, *numbering.numbers.items()), numbering)
    return [*distinct.values()]


def _find_nested_class_numberings(
    dataset_name: str, dataset: Any, cache: dict[int, ClassNumbering]
) -> list[ClassNumbering]:
    """Return the mappings from class name to label index that apply to one dataset.

    A `Subset`, `DataLoader` or `ConcatDataset` is searched recursively, so there may be several.
    The result is empty if no classes are declared, or if a `target_transform` may renumber them.
    """
    if _has_target_transform(dataset):
        return []
    parts = {}
    if isinstance(dataset, Subset | DataLoader):
        parts = {dataset_name: dataset.dataset}
    elif isinstance(dataset, ConcatDataset):
        parts = {
            f"part {number} of {dataset_name}": one for number, one in enumerate(dataset.datasets)
        }
    if id(dataset) not in cache:
        cache[id(dataset)] = _read_class_numbering(dataset_name, dataset)
    numbering = cache[id(dataset)]
    if not numbering.numbers or any(map(_has_target_transform, parts.values())):
        return _collect_class_numberings(parts, cache)
    getitem = getattr(type(dataset), "__getitem__", None)
    keeps_labels = getitem in (None, Subset.__getitem__, ConcatDataset.__getitem__)
    return (keeps_labels and _collect_class_numberings(parts, cache)) or [numbering]


def _read_class_numbering(dataset_name: str, dataset: Any) -> ClassNumbering:
    """Read the mapping from class name to label index that a dataset declares; it may be empty.

    The source is a Hugging Face `ClassLabel`, or the attribute `class_to_idx` or `classes`.

    Only two sources are marked `is_strict`: a `ClassLabel`, and a `class_to_idx` that counts
    0, 1, 2, ... and does not belong to a wrapper such as `Subset`.
    """
    if is_hf_dataset(dataset):
        is_transformed = dataset.format["type"] == "custom"
        target = None if is_transformed else dataset.features.get(find_target_column(dataset))
        return ClassNumbering(
            dataset_name, index_class_names(getattr(target, "names", None) or ()), is_strict=True
        )
    class_to_idx = _get_attribute_or_none(dataset, "class_to_idx")
    if isinstance(class_to_idx, Mapping) and all(map(_is_whole_number, class_to_idx.values())):
        numbers = {str(key): int(number) for key, number in class_to_idx.items() if number >= 0}
        is_wrapper = isinstance(dataset, Subset | DataLoader | ConcatDataset)
        is_ordered = [*class_to_idx.values()] == [*range(len(class_to_idx))]
        return ClassNumbering(dataset_name, numbers, is_strict=is_ordered and not is_wrapper)
    names = _get_attribute_or_none(dataset, "classes")
    names = names.tolist() if hasattr(names, "tolist") else names
    # The attribute may also be a count, the labels that occur, or the label of each example.
    are_names = isinstance(names, list | tuple) and all(isinstance(one, str) for one in names)
    return ClassNumbering(
        dataset_name, index_class_names(names) if are_names and len({*names}) == len(names) else {}
    )


def _is_whole_number(number: object) -> bool:
    return isinstance(number, Integral) or (isinstance(number, float) and number.is_integer())


def _has_target_transform(dataset: Any) -> bool:
    return _get_attribute_or_none(dataset, "target_transform") is not None


def _get_attribute_or_none(dataset: Any, key: str) -> Any:
    """Return a dataset's attribute `key`; None if it is missing or reading it raises any error."""
    # Training does not need the attribute, so a property that fails must not end the run.
    with suppress(Exception):
        return getattr(dataset, key)


def check_parquet_class_lists(files: Sequence[Path]) -> None:
    """Refuse Parquet files whose Hugging Face metadata number the classes differently."""
    files = [file for file in dict.fromkeys(files) if file.suffix == ".parquet" and file.is_file()]
    if len(files) < 2:
        return
    classes_by_file = {file: _read_parquet_classes(file) for file in files}
    for column in dict.fromkeys(column for names in classes_by_file.values() for column in names):
        numberings = (
            ClassNumbering(f"{file}, column {column}", index_class_names(names.get(column, ())))
            for file, names in classes_by_file.items()
        )
        check_class_numberings(numberings, "store the names themselves, or use dataset=huggingface")


def _read_parquet_classes(file: Path) -> dict[str, Sequence[str]]:
    """Return each column's class names from a Parquet file's Hugging Face metadata, if any."""
    try:
        from pyarrow.parquet import read_schema

        features = json.loads(read_schema(file).metadata[b"huggingface"])["info"]["features"]
        return {key: one["names"] for key, one in features.items() if "names" in one}
    except ImportError, KeyError, TypeError, ValueError:
        # Another program has written the file, or it is no Parquet file despite its name.
        return {}


def read_parquet_hf_schema(file: Path) -> Any:
    """Return the `datasets.Features` of a Parquet file without reading its rows."""
    from datasets import Features
    from pyarrow.parquet import read_schema

    return Features.from_arrow_schema(read_schema(file))


def find_conflicting_label_columns(features: Sequence[Any]) -> list[str]:
    """Return the `ClassLabel` columns whose class names differ between `datasets.Features`."""
    columns = dict.fromkeys(column for each in features for column in each)
    return [
        one for one in columns if len({_get_class_names(each, one) for each in features} - {()}) > 1
    ]


def unify_class_indices(datasets: Sequence[Any], display_name: str) -> list[Any]:
    """Renumber the `ClassLabel` columns of datasets so that a class has one index in all of them.

    The shared class list has the names in order of first appearance. `display_name` describes the
    datasets in messages.

    Raises:
        ValueError: A column that must be renumbered has a label without a class name.
    """
    datasets = [*datasets]
    for column in find_conflicting_label_columns([dataset.features for dataset in datasets]):
        class_lists = (_get_class_names(dataset.features, column) for dataset in datasets)
        names = [*dict.fromkeys(name for one in class_lists for name in one)]
        datasets = [_renumber_classes(dataset, column, names, display_name) for dataset in datasets]
        log.warning(
            "%s have different class lists for %s, and are joined by class name: %s",
            display_name,
            column,
            format_name_list(names),
        )
    return datasets


def unify_column_types(datasets: Sequence[Any], display_name: str) -> list[Any]:
    """Cast Hugging Face datasets to common column types, so that they can be concatenated.

    A column that is a `ClassLabel` in any dataset becomes one in all. Other scalar columns are
    promoted to their widest type. `display_name` describes the datasets in warnings.
    """
    import pyarrow as pa
    from datasets import Features

    types = [dataset.features for dataset in datasets]
    for column in [key for key in types[0] if any(each[key] != types[0][key] for each in types)]:
        if shared := next((each for each in types if _get_class_names(each, column)), None):
            names = format_name_list(_get_class_names(shared, column))
            log.warning(
                "%s without class names for %s take those of the others: %s",
                display_name,
                column,
                names,
            )
        elif all(type(each[column]).__name__ == "Value" for each in types):
            schemas = [pa.schema({column: each[column].pa_type}) for each in types]
            shared = Features.from_arrow_schema(
                pa.unify_schemas(schemas, promote_options="permissive")
            )
        if shared:
            datasets = [_cast_column(dataset, column, shared[column]) for dataset in datasets]
    return [*datasets]


def _get_class_names(features: Any, column: str) -> tuple[str, ...]:
    """Return the class names of a column; () if it is not a `ClassLabel`."""
    return tuple(getattr(features.get(column), "names", None) or ())


def _renumber_classes(dataset: Any, column: str, class_names: list[str], display_name: str) -> Any:
    """Return a dataset whose labels in `column` index the shared class list `class_names`."""
    import pyarrow as pa
    from datasets import ClassLabel

    if column not in dataset.features:
        return dataset
    table = dataset.with_format("arrow")[:]
    old_names = _get_class_names(dataset.features, column)
    # A missing label and -1 both mark an example without a class.
    old_labels = table[column].cast(pa.int64()).fill_null(-1).to_numpy()
    if old_labels.max(initial=-1) >= len(old_names):
        raise ValueError(
            f"{display_name} have different class lists for {column}, and one has no name for its"
            f" class {old_labels.max()}; write all of them with one ClassLabel"
        )
    index_by_name = {name: index for index, name in enumerate(class_names)}
    new_index = np.array([*(index_by_name[name] for name in old_names), -1])
    new_labels = new_index[np.maximum(old_labels, -1)]
    labels = pa.array(new_labels, mask=table[column].is_null().to_numpy())
    return _cast_column(dataset, column, ClassLabel(names=class_names), labels)


def _cast_column(dataset: Any, column: str, feature: Any, values: Any = None) -> Any:
    """Return a copy of a Hugging Face dataset with `column` cast to the type `feature`.

    If `values` is given, it replaces the column's contents. Unlike `Dataset.cast`, this works in
    memory and writes no cache file.
    """
    from datasets import Dataset, DatasetInfo, Features
    from datasets.table import InMemoryTable, cast_array_to_feature

    table = dataset.with_format("arrow")[:]
    values = cast_array_to_feature(table[column] if values is None else values, feature)
    table = table.set_column(table.column_names.index(column), column, values)
    features = Features({**dataset.features, column: feature})
    return Dataset(InMemoryTable(table), DatasetInfo(features=features))
