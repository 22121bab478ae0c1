"""Read a table file as one data frame."""

from pathlib import Path
from typing import Any

from fedlocal.data.tables.files.frames import read_table_file, warn_of_almost_numeric_columns


def read_frame(path: Path, *given: Any, **named: Any) -> Any:
    """Return the frame of `read_table_file`, whose `attrs["read_as"]` are its notes."""
    sheet = read_table_file(path, *given, **named)
    warn_of_almost_numeric_columns(path, sheet.non_numeric)
    sheet.frame.attrs["read_as"] = sheet.notes
    return sheet.frame
