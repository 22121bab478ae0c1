"""Read the JSON or CSV files of a Hugging Face dataset as Arrow tables with one schema."""

import json
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

from fedlocal.data.loaders.text.json_records import JSON_SUFFIXES, read_records
from fedlocal.data.tables.files.frames import read_table_file
from fedlocal.utils.reading import FileRefused
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

CSV_SUFFIXES = (".csv", ".tsv", ".csv.gz", ".tsv.gz")
_ValuesByColumn = dict[str, list[Any]]


def read_tables(
    files: Sequence[Path], client_column: str | None, encoding: str | None
) -> list[Any]:
    """Read each JSON or CSV file as a `pyarrow.Table`, inferring column types across all files.

    Args:
        files: JSON files or CSV files.
        client_column: Column that names clients, in which 007 and 7 are different names.
        encoding: The codec of CSV files; see `decode_text`.

    Raises:
        ValueError: A file cannot be read, or has no rows.
    """
    import pyarrow as pa

    is_json = files[0].name.lower().endswith(JSON_SUFFIXES)
    parts = (
        [*map(_read_json_columns, files)]
        if is_json
        else _read_csv_columns(files, client_column, encoding)
    )
    sizes = [len(next(iter(part.values()), ())) for part in parts]
    if 0 in sizes:
        raise FileRefused(f"{files[sizes.index(0)]} has no rows")
    columns = {}
    for name in dict.fromkeys(name for part in parts for name in part):
        values_by_file = (
            part.get(name, [None] * size) for part, size in zip(parts, sizes, strict=True)
        )
        columns[name] = _to_arrow_array(
            [value for values in values_by_file for value in values], name, files[0].parent
        )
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


def _to_arrow_array(values: list[Any], column_name: str, folder: Path) -> Any:
    """Convert a column to an Arrow array; mixed types become text, with a warning."""
    import pyarrow as pa

    try:
        return pa.array(values, from_pandas=True)
    except pa.ArrowException, OverflowError:
        log.warning(
            "%s: the column %s mixes types of values, and is read as text", folder, column_name
        )
        return pa.array([v if v is None or isinstance(v, str) else json.dumps(v) for v in values])
