"""Read a table file as one data frame."""

from pathlib import Path
from typing import Any

from fedlocal.data.tables.files.frames import read_sheet, warn_of_non_numeric


def read_frame(path: Path, *given: Any, **named: Any) -> Any:
    """Return the frame of `read_sheet`, whose `attrs["read_as"]` are its notes."""
    sheet = read_sheet(path, *given, **named)
    warn_of_non_numeric(path, sheet.non_numeric)
    sheet.frame.attrs["read_as"] = sheet.notes
    return sheet.frame
