"""The first line of a machine's table: column names, or an example that looks like them."""

from collections.abc import Collection
from pathlib import Path

from fedlocal.data.tables.columns import Frame
from fedlocal.data.tables.files.cells import is_number
from fedlocal.data.tables.files.frames import read_frame
from fedlocal.utils.reading import FileRefused


def read_named(path: Path, expected: Collection[str], texts: Collection[str] = ()) -> Frame:
    """Read a table, also where its header looks like an example: 0, 1, 2, y.

    Args:
        path: The file.
        expected: Names in lower case, one of which such a header has.
        texts: Names of columns that stay text.

    Raises:
        ValueError: See `read_frame`.
    """
    frame = refusal = None
    try:
        frame = read_frame(path, texts=texts)
        first = {str(cell).lower() for cell in frame.iloc[0]}
        if frame.columns[0] != "column 1" or first.isdisjoint(expected):
            return frame
    except FileRefused as error:
        refusal = error
    named = read_frame(path, header=True, texts=texts)
    if _is_header(named, expected):
        return named
    if refusal is not None:
        raise refusal
    return frame


def _is_header(frame: Frame, expected: Collection[str]) -> bool:
    """Return whether the first line names the columns: by a target's name, or text over numbers."""
    from pandas.api.types import is_numeric_dtype

    texts = [name for name in map(str, frame) if not is_number(name, ".")]
    # y and n may be classes.
    return any(
        is_numeric_dtype(frame[name])
        or (name.lower() in expected and not (frame[name] == name).any())
        for name in texts
    )
