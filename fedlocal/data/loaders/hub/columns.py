"""Unify the column types and classes of Hugging Face datasets, and find identifier columns."""

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.hf_columns import (
    ID_COLUMN_PATTERN,
    find_target_column,
    infer_column_selection,
    is_hf_dataset,
    list_tabular_feature_columns,
)
from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.identifiers import (
    MIN_IDENTIFIER_ROWS,
    find_identifier_columns,
    is_explicit_id_name,
    refuse_doubtful_identifiers,
)
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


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
        names = [
            *dict.fromkeys(
                name for dataset in datasets for name in _get_class_names(dataset.features, column)
            )
        ]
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
    new_labels = np.array([*(index_by_name[name] for name in old_names), -1])[
        np.maximum(old_labels, -1)
    ]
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


def choose_identifier_columns(
    train: Any, others: Sequence[Any], target: str | None, kept: Collection[str], source: str
) -> set[str]:
    """Return the identifier columns to exclude from the inputs.

    Args:
        train: The training split.
        others: The other splits.
        target: The target column; None detects it.
        kept: Columns that stay inputs in any case.
        source: The dataset's name in messages.

    Raises:
        ValueError: A column may be an identifier or a measurement.
    """
    names = list_tabular_feature_columns(train, target or find_target_column(train))
    reasons = _find_identifiers([train], others, [name for name in names if name not in kept])
    if len(reasons) == len(names):
        # Something must be the input.
        reasons = {}
    refuse_doubtful_identifiers(source, reasons)
    named = filter(ID_COLUMN_PATTERN.fullmatch, train.column_names)
    return {*reasons, *(one for one in named if one not in names or is_explicit_id_name(one))} - {
        *kept
    }


def check_identifier_columns(train_sets: Sequence[Any], eval_sets: Sequence[Any] = ()) -> None:
    """Check the roles that the columns of a user's Hugging Face tables get from their names.

    An identifier that is an input gets a warning. Sets of other kinds are ignored.

    Raises:
        ValueError: A measurement would be left out for its name, such as body_mass_index.
    """
    train_sets, eval_sets = ([*filter(is_hf_dataset, sets)] for sets in (train_sets, eval_sets))
    try:
        columns = infer_column_selection(train_sets[0], "client 0")
    except IndexError, ValueError:
        # There is no table, or its ambiguous columns are reported when they are read.
        return
    names = list_tabular_feature_columns(train_sets[0], columns.target)
    reasons = _find_identifiers(train_sets, eval_sets, names)
    for name in names:
        if name in reasons and name in columns.inputs and len(columns.inputs) > 1:
            remedy = f"call .remove_columns({name!r}) on every set"
            log.warning("the input %s %s; %s", name, reasons[name], remedy)
        elif name not in (*reasons, *columns.inputs) and not is_explicit_id_name(name):
            raise ValueError(
                f"the column {name} is named like a row index; on every set, call"
                f" .remove_columns({name!r}), or .rename_column({name!r}, {name + '_value'!r}) if"
                " it is an input"
            )


def _find_identifiers(
    train_sets: Sequence[Any], eval_sets: Sequence[Any], names: list[str]
) -> dict[str, str]:
    """Return the result of `find_identifier_columns` for these columns of all sets."""
    import pandas as pd

    if not names:
        return {}
    tables = (
        each.select_columns([*{*names} & {*each.column_names}])
        for each in (*train_sets, *eval_sets)
    )
    frames = [
        each.with_format("arrow")[:].to_pandas(ignore_metadata=True).reindex(columns=names)
        for each in tables
    ]
    reasons = find_identifier_columns(frames, names)
    # The counter of a shuffled split or of a shard is consecutive only together with the others.
    for joined in (pd.concat(frames[: len(train_sets)]), pd.concat(frames)):
        if len(joined) >= MIN_IDENTIFIER_ROWS:
            reasons |= find_identifier_columns([joined], names)
    return reasons
