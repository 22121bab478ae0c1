"""Load the splits of a local Hugging Face dataset: from `save_to_disk`, Parquet, JSON or CSV."""

import json
from collections.abc import Mapping, Sequence
from importlib import import_module
from itertools import accumulate, chain
from pathlib import Path
from typing import Any

from fedlocal.data.files import JSON_SUFFIXES, read_records
from fedlocal.data.loaders.class_lists import (
    find_conflicting_label_columns,
    read_parquet_hf_schema,
    unify_class_indices,
)
from fedlocal.data.loaders.hub.splits import assign_files_to_splits, check_example_count
from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.files.frames import read_table_file
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.files.reading import (
    FileRefused,
    is_macos_metadata,
    require_regular_file,
    wrap_parse_errors,
)
from fedlocal.utils.machine.systems import sort_paths
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# `save_to_disk` writes one of these files.
_SAVE_TO_DISK_MARKERS = ("state.json", "dataset_dict.json")
# Files that describe a dataset or its images, by their names up to the first dot.
_METADATA_FILE_STEMS = (
    "state",
    "dataset_dict",
    "dataset_info",
    "dataset_infos",
    "config",
    "metadata",
)
_INSTALL_COMMAND = "uv pip install 'datasets>=4.8.4'"
_FORMAT_ADVICE = (
    "give Parquet, JSON Lines or CSV files, or write it with .save_to_disk(...) of datasets"
)

_CSV_SUFFIXES = (".csv", ".tsv", ".csv.gz", ".tsv.gz")
_ValuesByColumn = dict[str, list[Any]]


def require_datasets_package(loader_name: str) -> None:
    """Raise ValueError unless the package `datasets` is usable; `loader_name` is the caller."""
    try:
        import_module("datasets")
    except ImportError as error:
        raise ValueError(f"dataset={loader_name} needs the package: {_INSTALL_COMMAND}") from error
    check_datasets_version(f"dataset={loader_name}")


def check_datasets_version(required_by: str) -> None:
    """Raise ValueError if Hugging Face `datasets` is below 4.4, which fails on Python 3.14.

    `required_by` is the option that needs the package, such as "partition=flwr", for the message.
    """
    version = import_module("datasets").__version__
    if [*map(int, version.split(".")[:2])] < [4, 4]:
        raise ValueError(
            f"{required_by}: datasets {version} does not work on Python 3.14; {_INSTALL_COMMAND}"
        )


def load_folder_splits(
    name: str,
    path: Path,
    subset: str | None = None,
    client: str | None = None,
    is_flwrlabs: bool = False,
    encoding: str | None = None,
) -> dict[str, Any]:
    """Load a local folder of Parquet, JSON, CSV or `save_to_disk` files as Hugging Face splits.

    Args:
        name: The loader, for messages.
        path: The folder.
        subset: A configuration that README.md declares; None for the default one.
        client: Column that names clients.
        is_flwrlabs: Whether this is a copy of a Flower Labs dataset, whose column types and class
            numbers are fixed. Neither is then inferred from JSON or CSV files, or from class names.
        encoding: The codec of CSV files; see `decode_text`.

    Returns:
        A `datasets.Dataset` for each split name. A dataset saved without splits is named "all".

    Raises:
        FileNotFoundError: No folder at `path`.
        ValueError: The folder holds no dataset.
    """
    from datasets import load_from_disk

    if not path.is_dir():
        raise FileNotFoundError(f"dataset {name}: no folder {path}; save_to_disk writes one")
    if files := list_parquet_files(path):
        parts = assign_files_to_splits(path, files, subset)
        splits = {
            split: _read_parquet_shards(path, some, not is_flwrlabs)
            for split, some in parts.items()
        }
        check_example_count(path, subset, sum(map(len, splits.values())))
        return splits
    is_saved = any((path / marker).is_file() for marker in _SAVE_TO_DISK_MARKERS)
    if not (is_saved or is_flwrlabs) and (formats := list_json_and_csv_files(path)):
        # A repository may have its data in two formats, or small files next to the data.
        files = max(formats, key=lambda some: sum(file.stat().st_size for file in some))
        if others := [file.name for file in chain(*formats) if file not in files]:
            log.warning(
                "%s: not used, as they have another format: %s", path, format_name_list(others)
            )
        parts = assign_files_to_splits(path, files, subset)
        splits = _read_json_or_csv_splits(path, parts, client, encoding)
        check_example_count(path, subset, sum(map(len, splits.values())))
        return splits
    with wrap_parse_errors(path, "a dataset", _FORMAT_ADVICE):
        saved = load_from_disk(str(path))
    if not isinstance(saved, Mapping):
        return {"all": saved}
    return {str(split): part for split, part in saved.items()}


def list_parquet_files(folder: Path) -> list[Path]:
    """Return the Parquet files in a folder and its subfolders."""
    return [file for file in sort_paths(folder.rglob("*.parquet")) if not is_macos_metadata(file)]


def list_json_and_csv_files(folder: Path) -> list[list[Path]]:
    """Find the data files below a folder, grouped by format: first JSON, then CSV and TSV.

    A format without files gets no group. Hidden files and metadata such as dataset_info.json are
    skipped.
    """
    files = [
        file
        for file in sort_paths(folder.rglob("*"))
        if not any(part.startswith((".", "__")) for part in file.relative_to(folder).parts)
        and file.name.partition(".")[0] not in _METADATA_FILE_STEMS
    ]
    formats = (
        [file for file in files if file.name.lower().endswith(endings) and file.is_file()]
        for endings in (JSON_SUFFIXES, _CSV_SUFFIXES)
    )
    return [some for some in formats if some]


def _read_parquet_shards(folder: Path, files: Sequence[Path], match_classes_by_name: bool) -> Any:
    """Read the Parquet files of one split, and concatenate them into a `datasets.Dataset`.

    If the files have different `ClassLabel` names, `match_classes_by_name` renumbers the labels to
    match. Otherwise they are refused. `folder` is used in messages.
    """
    from datasets import concatenate_datasets
    from pyarrow.parquet import read_table

    features = []
    for file in files:
        with wrap_parse_errors(file, "a Parquet file", "download it again"):
            # Spark writes a folder with this ending.
            if not file.is_dir():
                features.append(read_parquet_hf_schema(require_regular_file(file)))
    conflicts = find_conflicting_label_columns(features)
    shards = format_name_list([file.name for file in files])
    if conflicts and not match_classes_by_name:
        refuse_deviation(
            "class_lists",
            f"{folder}: {shards} have different class lists for {format_name_list(conflicts)}, but"
            " are joined by class number; give an unchanged copy of the dataset",
        )
    with wrap_parse_errors(folder, "Parquet files with the same columns"):
        if not (conflicts and match_classes_by_name):
            return to_huggingface_dataset(read_table([*files]))
        parts = [to_huggingface_dataset(read_table([file])) for file in files]
        return concatenate_datasets(unify_class_indices(parts, f"{folder}: the shards {shards}"))


def _read_json_or_csv_splits(
    folder: Path, splits: Mapping[str, list[Path]], client: str | None, encoding: str | None
) -> dict[str, Any]:
    """Read the JSON or CSV files of each split, and return a `datasets.Dataset` per split name.

    Names that start with "./" hold files of no recognized split, which are skipped with a warning
    if they cannot be read.
    """
    from pyarrow import concat_tables

    def read_splits(names: Sequence[str]) -> dict[str, Any]:
        files = [file for name in names for file in splits[name]]
        with wrap_parse_errors(folder, "a dataset", _FORMAT_ADVICE):
            tables = dict(zip(files, _read_tables(files, client, encoding), strict=True))
            parts = {name: [tables[file] for file in splits[name]] for name in names}
            return {
                name: to_huggingface_dataset(concat_tables(split_tables, promote_options="default"))
                for name, split_tables in parts.items()
            }

    datasets = read_splits([name for name in splits if not name.startswith("./")])
    # Files that belong to no split may be anything, such as a list of class names.
    for name in [name for name in splits if name not in datasets]:
        try:
            datasets |= read_splits([name])
        except FileRefused as error:
            log.warning("not used: %s", error)
    return datasets


def to_huggingface_dataset(table: Any) -> Any:
    """Return a `pyarrow.Table` as a `datasets.Dataset`."""
    from datasets import Dataset
    from datasets.table import InMemoryTable

    return Dataset(InMemoryTable(table))


def _read_tables(
    files: Sequence[Path], client_column: str | None, encoding: str | None
) -> list[Any]:
    """Read each JSON or CSV file as a `pyarrow.Table`, inferring column types across all files.

    Raises:
        ValueError: A file cannot be read, or has no rows.
    """
    import pyarrow as pa

    if files[0].name.lower().endswith(JSON_SUFFIXES):
        parts = [*map(_read_json_columns, files)]
    else:
        parts = _read_csv_columns(files, client_column, encoding)
    sizes = [len(next(iter(part.values()), ())) for part in parts]
    if 0 in sizes:
        raise FileRefused(f"{files[sizes.index(0)]} has no rows")
    columns = {}
    for name in dict.fromkeys(name for part in parts for name in part):
        values_by_file = (
            part.get(name, [None] * size) for part, size in zip(parts, sizes, strict=True)
        )
        cells = [value for values in values_by_file for value in values]
        try:
            columns[name] = pa.array(cells, from_pandas=True)
        except pa.ArrowException, OverflowError:
            folder = files[0].parent
            log.warning(
                "%s: the column %s mixes types of values, and is read as text", folder, name
            )
            texts = [v if v is None or isinstance(v, str) else json.dumps(v) for v in cells]
            columns[name] = pa.array(texts)
    table = pa.table(columns)
    starts = accumulate(sizes, initial=0)
    return [
        table.slice(start, size).select([*part])
        for part, size, start in zip(parts, sizes, starts, strict=False)
    ]


def _read_json_columns(file: Path) -> _ValuesByColumn:
    """Read a JSON or JSON Lines file of records as one list per column; absent keys give None."""
    records = list[dict[str, Any]]()
    for location, record in read_records(file):
        if not isinstance(record, dict):
            raise FileRefused(
                f'{location}: a row must be an object, like {{"text": "a", "label": 0}}'
            )
        records.append(record)
    names = dict.fromkeys(name for record in records for name in record)
    return {name: [record.get(name) for record in records] for name in names}


def _read_csv_columns(
    files: Sequence[Path], client_column: str | None, encoding: str | None
) -> list[_ValuesByColumn]:
    """Read CSV files, and return for each a dict from column name to values (None if missing).

    A column that is text in any file is read as text in all. `client_column` is the column of
    client names, if any, in which 007 and 7 stay distinct.
    """

    def read_sheets(texts: set[str]) -> list[Any]:
        return [
            read_table_file(file, header=True, encoding=encoding, texts=texts, client=client_column)
            for file in files
        ]

    def find_text_columns(sheet: Any) -> set[str]:
        return {*sheet.frame.select_dtypes(exclude=["number", "bool"]).columns}

    sheets = read_sheets(set())
    for sheet in sheets:
        # Such an input is refused later, beside the other columns of numbers.
        for name, cells in sheet.non_numeric.items():
            log.warning("%s: the column %s is text because of %s", sheet.path, name, cells)
        if sheet.notes:
            log.warning("%s: read as %s", sheet.path, sheet.notes)
    texts = set[str]().union(*map(find_text_columns, sheets))
    if any(find_text_columns(sheet) != texts & {*sheet.frame.columns} for sheet in sheets):
        # A column that is text in one file is text in all files.
        sheets = read_sheets(texts)
    frames = (sheet.frame.astype(object).where(sheet.frame.notna(), None) for sheet in sheets)
    return [frame.to_dict("list") for frame in frames]
