"""Read a table file as one data frame."""

from pathlib import Path
from typing import Any

from fedlocal.data.tables.files.frames import read_table_file


def read_frame(path: Path, *given: Any, **named: Any) -> Any:
    """Return the frame of `read_table_file`, with its notes and stray words as `attrs`."""
    sheet = read_table_file(path, *given, **named)
    sheet.frame.attrs["non_numeric"] = sheet.non_numeric
    sheet.frame.attrs["read_as"] = sheet.notes
    return sheet.frame
