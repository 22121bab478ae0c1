"""Remove parsed rows that are not examples: empty rows, repeated headers, notes and totals."""

from collections.abc import Mapping
from typing import Any

from fedlocal.data.tables.files.cells import clean_text, is_number, to_clean_text_column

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
    import numpy as np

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
            rows = rows[to_clean_text_column(frame.loc[rows, place]) == clean_text(name)]
    return frame.drop(index=rows) if len(rows) else frame


def drop_non_data_rows(
    frame: Any, names: dict[int, str], options: ReadOptions
) -> tuple[Any, ReadOptions, list[str]]:
    """Drop repeated headers, empty rows, and trailing footnotes and rows of totals.

    Args:
        frame: The parsed rows, with columns labeled by position.
        names: The header's column names by position.
        options: "decimal" is the decimal separator. "below" and "totals" are the numbers of
            footnote rows and of summary rows to drop; each is detected if it is absent.

    Returns:
        The remaining rows, a dict with the counts "below" and "totals" that were used, and log
        notes on the dropped rows.
    """
    body = _drop_repeated_headers(frame, names)
    rows = drop_empty_rows(body)
    trailing = {"below": list[str](), "totals": list[str]()}
    repeated = len(frame) - len(body)
    empty = len(body) - len(rows)
    for (kind, labels), guess in zip(
        trailing.items(), (_is_last_row_footnote, _is_last_row_totals), strict=True
    ):
        while len(rows) > 1 and len(labels) != options.get(kind):
            if kind not in options and not guess(rows, options["decimal"] or "."):
                break
            labels.append(clean_text(rows.iloc[-1].dropna().iloc[0])[:40])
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


def _is_last_row_totals(frame: Any, decimal: str) -> bool:
    """Return whether a table's last row is clearly a summary row rather than an example.

    The row must start with a word such as "Total". In addition, that word must be in an otherwise
    numeric column, or the row must lack a value that all data rows have. `decimal` is the decimal
    separator.
    """
    last = frame.iloc[-1]
    others = frame.iloc[:-1]
    label_column = last.first_valid_index()
    label = last[label_column]
    if (
        not isinstance(label, str)
        or not is_summary_row_label(label.strip())
        or (others[label_column] == label).any()
    ):
        return False
    # Several such rows may follow one another.
    others = others[[not is_summary_row_label(str(cell).strip()) for cell in others[label_column]]]
    is_numeric_column = all(
        is_number(cell.strip(), decimal) for cell in others[label_column].dropna()
    )
    return not others.empty and (
        is_numeric_column or others.loc[:, last.isna()].notna().all().any()
    )
