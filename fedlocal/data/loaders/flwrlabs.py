"""Read the datasets that Flower Labs publishes with a single split, as Arrow tables."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.loaders.huggingface_folders import (
    load_folder_splits,
    require_datasets_package,
    to_huggingface_dataset,
)
from fedlocal.data.loaders.huggingface_repos import load_hub_splits
from fedlocal.data.loaders.names import factorize_names
from fedlocal.utils.reading import require_regular_file, wrap_parse_errors


class UnsplitTable(NamedTuple):
    """All examples of a Flower Labs dataset, which is published without a train/test split.

    Attributes:
        source: The repository or local path, for messages.
        table: A `pyarrow.Table` without missing values.
    """

    source: str
    table: Any

    def read_client_ids(self, column: str) -> tuple[list[str], NDArray[np.int64]]:
        """Return the sorted client names in a column, and each row's index into them, [n]."""
        # An array of all rows' names would take more memory than the examples.
        encoded = self.table[column].dictionary_encode().combine_chunks()
        distinct = np.array(encoded.dictionary.to_pylist())
        names, name_indices = factorize_names(
            distinct, f"{self.source}: {column}", are_published=True
        )
        return names, name_indices[encoded.indices.to_numpy()]


def load_flwrlabs_table(
    dataset_name: str,
    columns: Sequence[str],
    path: str | Path | None,
    revision: str | None,
    download: bool,
) -> UnsplitTable:
    """Load a Flower Labs dataset that has only one split, from the Hugging Face Hub or from disk.

    Args:
        dataset_name: The dataset's name; its repository is flwrlabs/NAME.
        columns: The columns to return.
        path: A local copy to read instead of the repository, or None.
        revision: A branch, tag or commit of the repository; None for the latest version.
        download: Whether the repository may be downloaded. False reads only the cache.

    Raises:
        OSError: The data are neither on disk nor downloadable.
        ValueError: There are several splits, columns or values are missing, or both `path` and
            `revision` are given.
    """
    require_datasets_package(dataset_name)
    if path is None:
        source = f"flwrlabs/{dataset_name}"
        read = partial(_read_snapshot_splits, dataset_name, columns)
        table = _get_only_split(source, load_hub_splits(source, None, revision, download, read))
    elif revision is None:
        source = str(path)
        table = _read_local_table(dataset_name, Path(path).expanduser(), columns)
    else:
        raise ValueError("dataset.revision selects a version on the Hub; leave out dataset.path")
    if missing := [column for column in columns if column not in table.column_names]:
        raise ValueError(
            f"{source}: there is no column {missing[0]}; a copy of flwrlabs/{dataset_name} has"
            f" {', '.join(columns)}, and dataset=huggingface reads other columns"
        )
    if not len(table):
        raise ValueError(f"{source}: there are no examples")
    for column in columns:
        if count := table[column].null_count:
            raise ValueError(f"{source}: {column} has {count} missing values; copy the data again")
    return UnsplitTable(source, table.select([*columns]))


def _read_snapshot_splits(name: str, columns: Sequence[str], folder: Path) -> dict[str, Any]:
    """Read the copy of flwrlabs/NAME in a Hugging Face cache `folder` as {"train": dataset}.

    If the copy is a CSV file, the `columns` are read as strings.
    """
    return {"train": to_huggingface_dataset(_read_local_table(name, folder, columns))}


def _read_local_table(name: str, path: Path, columns: Sequence[str]) -> Any:
    """Read a local copy of flwrlabs/NAME, a dataset folder or a CSV file, as a `pyarrow.Table`.

    In a CSV file, the `columns` are read as strings. No column is dropped.
    """
    from pyarrow import csv

    file = path if path.is_file() else path / f"{name}.csv"
    if not file.is_file():
        return _get_only_split(str(path), load_folder_splits(name, path, is_flwrlabs=True))
    with wrap_parse_errors(file, "CSV", f"give a folder with a copy of flwrlabs/{name}"):
        return csv.read_csv(
            require_regular_file(file),
            parse_options=csv.ParseOptions(newlines_in_values=True),
            convert_options=csv.ConvertOptions(column_types=dict.fromkeys(columns, "string")),
        )


def _get_only_split(dataset_name: str, splits: dict[str, Any]) -> Any:
    """Return the only split as a `pyarrow.Table`; raise ValueError unless there is exactly one."""
    if len(splits) != 1:
        raise ValueError(
            f"{dataset_name}: the splits are {', '.join(splits)}, but the published dataset has"
            " only train; give an unchanged copy"
        )
    return next(iter(splits.values())).with_format("arrow")[:]
