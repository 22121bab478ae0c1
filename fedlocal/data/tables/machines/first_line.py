"""Decide whether the first line of a machine's table is a header or an example."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

from fedlocal.data.tables.columns import Frame
from fedlocal.data.tables.files.cells import is_number
from fedlocal.data.tables.files.frames import Sheet, read_table_file
from fedlocal.utils.reading import FileRefused


def read_with_header_hint(
    path: Path, expected_names: Collection[str], **read_options: Any
) -> Sheet:
    """Read a table, using expected column names to detect a header such as `0, 1, 2, y`.

    Args:
        path: The file.
        expected_names: Lowercase column names; any of them marks the first line as a header.
        read_options: Arguments of `read_table_file`.

    Raises:
        ValueError: The file cannot be parsed as a table.
    """
    try:
        first_attempt: Sheet | FileRefused = read_table_file(path, **read_options)
        first = {str(cell).lower() for cell in first_attempt.frame.iloc[0]}
        if first_attempt.frame.columns[0] != "column 1" or first.isdisjoint(expected_names):
            return first_attempt
    except FileRefused as error:
        first_attempt = error
    sheet = read_table_file(path, header=True, **read_options)
    if _is_header(sheet.frame, expected_names):
        return sheet
    if isinstance(first_attempt, FileRefused):
        raise first_attempt
    return first_attempt


def _is_header(frame: Frame, expected_names: Collection[str]) -> bool:
    """Return whether the frame's column names are a real header rather than a data row.

    The evidence is text above a numeric column, or an `expected_names` name that no cell below
    repeats.
    """
    texts = [name for name in map(str, frame) if not is_number(name, ".")]
    # y and n may be classes.
    return any(
        frame[name].dtype.kind in "bif"
        or (name.lower() in expected_names and not (frame[name] == name).any())
        for name in texts
    )
