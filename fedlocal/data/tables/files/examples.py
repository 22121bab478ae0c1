"""Remove parsed rows that are not examples: empty rows, repeated headers, notes and totals."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.tables.files.cells import BLANKS, clean_text, is_number
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.machine.systems import quote_argument

# Options for reading a file: the keys of `Sheet.layout`, and arguments of `read_table_file`.
ReadOptions = Mapping[str, Any]
# Labels of a final row of totals, without a colon.
TOTAL_LABELS = {
    "total",
    "totals",
    "grand total",
    "sum",
    "average",
    "mean",
    "summe",
    "gesamt",
    "gesamtsumme",
    "insgesamt",
    "durchschnitt",
    "mittelwert",
    "somme",
    "moyenne",
    "totale",
    "somma",
    "media",
    "suma",
    "totaal",
}


def is_summary_row_label(cell: str) -> bool:
    """Return whether a cell is a word such as "Total" or "Average" that labels a summary row."""
    return cell.rstrip(" :").lower() in TOTAL_LABELS


def format_count_note(count: int, noun: str, suffix: str) -> str:
    """Return a note such as `2 lines left out`, pluralizing the noun; "" if the count is 0."""
    return f"{count} {noun}{'s' * (count > 1)} {suffix}" * (count > 0)


def drop_empty_rows(frame: Any) -> Any:
    """Return the frame without the rows in which every cell is missing."""
    empty = np.ones(len(frame), bool)
    # The first columns rule out most rows cheaply.
    for _, column in frame.iloc[:, :20].items():
        empty &= column.isna().to_numpy()
        if not empty.any():
            return frame
    empty[empty] = frame[empty].isna().all(axis=1).to_numpy()
    return frame[~empty] if empty.any() else frame


def _drop_repeated_headers(frame: Any, names: Mapping[int, str]) -> Any:
    """Drop the rows that repeat the table's header, as happens when files are concatenated.

    `names` maps each column position to its name in the header.
    """
    rows = frame.index if names and all(kind.kind == "O" for kind in frame.dtypes[[*names]]) else []
    for place, name in names.items():
        if len(rows):
            rows = rows[frame.loc[rows, place].astype(str).str.strip(BLANKS) == name.strip(BLANKS)]
    return frame.drop(index=rows) if len(rows) else frame


def drop_non_data_rows(
    path: Path, frame: Any, names: dict[int, str], options: ReadOptions
) -> tuple[Any, ReadOptions, list[str]]:
    """Drop repeated headers, empty rows, and trailing footnotes and rows of totals.

    Args:
        path: The file, for messages.
        frame: The parsed rows, with columns labeled by position.
        names: The header's column names by position.
        options: "decimal" is the decimal separator. "below" and "totals" are the numbers of
            footnote rows and of summary rows to drop; each is detected if it is absent.
            "kept" has the positions of the columns of `dataset.keep`.

    Returns:
        The remaining rows, a dict with the counts "below" and "totals" that were used, and log
        notes on the dropped rows.
    """
    body = _drop_repeated_headers(frame, names)
    rows = drop_empty_rows(body)
    decimal = options["decimal"] or "."
    trailing = {"below": list[str](), "totals": list[str]()}
    repeated = len(frame) - len(body)
    empty = len(body) - len(rows)
    guesses = (
        lambda rows: _is_last_row_footnote(rows, decimal),
        lambda rows: _is_last_row_totals(rows, decimal, path, options["kept"]),
    )
    for (kind, labels), guess in zip(trailing.items(), guesses, strict=True):
        while len(rows) > 1 and len(labels) != options.get(kind):
            if kind not in options and not guess(rows):
                break
            cells = [*map(clean_text, rows.iloc[-1].dropna())]
            labels.append(next(filter(is_summary_row_label, cells), cells[0])[:40])
            rows = rows.iloc[:-1]
    below, totals = trailing.values()
    notes = [
        f"repeated names left out ({repeated} lines)" * (repeated > 0),
        format_count_note(empty, "row", "without values left out"),
        format_count_note(len(below), "line", f"below the table left out ({''.join(below[:1])})"),
        *(f"the last row left out ({name})" for name in totals),
    ]
    return rows, {"below": len(below), "totals": len(totals)}, notes


def _is_last_row_footnote(frame: Any, decimal: str) -> bool:
    """Return whether the last row is a footnote: one text cell in a table of 3 or more columns."""
    cells = frame.iloc[-1].dropna().tolist()
    single = frame.shape[1] > 2 and len(cells) == 1
    return single and isinstance(cells[0], str) and not is_number(cells[0], decimal)


def _is_last_row_totals(frame: Any, decimal: str, path: Path, kept: Collection[int]) -> bool:
    """Return whether a table's last row is a summary row rather than an example.

    Such a row has a word such as "Total" that no other row has. That word is in an otherwise
    numeric column, or the row lacks a value that all others have, or it has their sum or mean.

    Args:
        frame: The rows.
        decimal: The decimal separator.
        path: The file, for the message.
        kept: Positions of the columns in which such words are values.

    Raises:
        FileRefused: The row has such a word, and none of the other signs.
    """
    last = frame.iloc[-1]
    labels = (place for place, cell in last.items() if isinstance(cell, str))
    place = next((place for place in labels if is_summary_row_label(last[place].strip())), None)
    others = frame.iloc[:-1]
    if place is None or place in kept or (others[place] == last[place]).any():
        return False
    # Several such rows may follow one another.
    others = others[[not is_summary_row_label(str(cell).strip()) for cell in others[place]]]
    if len(others) < 2:
        return False
    numbers = others.select_dtypes("number")
    statistics = np.array([numbers.sum(), numbers.mean()], float)
    matches = np.isclose(last[numbers.columns].astype(float), statistics, 1e-3).any(axis=0)
    if (
        all(is_number(cell.strip(), decimal) for cell in others[place].dropna())
        or others.loc[:, last.isna()].notna().all().any()
        or 0 < matches.size <= 2 * matches.sum()
    ):
        return True
    raise FileRefused(
        f"{path}: the last row has {last[place]!r}, and may be a summary; delete it, or if it is an"
        f" example, set {quote_argument(f'dataset.keep=[{place + 1}]')}, the number of that column"
    )
