"""Decide whether the first line of a machine's table is a header or an example."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

from fedlocal.data.tables.columns import Frame
from fedlocal.data.tables.files.cells import is_number
from fedlocal.data.tables.files.frames import Sheet, read_sheet
from fedlocal.utils.reading import FileRefused


def read_with_header_hint(path: Path, expected: Collection[str], **named: Any) -> Sheet:
    """Read a table, also where its header looks like an example: 0, 1, 2, y.

    Args:
        path: The file.
        expected: Names in lower case, one of which such a header has.
        named: Arguments of `read_sheet`.

    Raises:
        ValueError: See `read_sheet`.
    """
    try:
        found: Sheet | FileRefused = read_sheet(path, **named)
        first = {str(cell).lower() for cell in found.frame.iloc[0]}
        if found.frame.columns[0] != "column 1" or first.isdisjoint(expected):
            return found
    except FileRefused as error:
        found = error
    sheet = read_sheet(path, header=True, **named)
    if _is_header(sheet.frame, expected):
        return sheet
    if isinstance(found, FileRefused):
        raise found
    return found


def _is_header(frame: Frame, expected: Collection[str]) -> bool:
    """Return whether the first line names the columns: by a target's name, or text over numbers."""
    texts = [name for name in map(str, frame) if not is_number(name, ".")]
    # y and n may be classes.
    return any(
        frame[name].dtype.kind in "bif"
        or (name.lower() in expected and not (frame[name] == name).any())
        for name in texts
    )
