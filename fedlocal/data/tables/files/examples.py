"""Which parsed rows are no examples: empty ones, repeated names, notes and totals at the end."""

from collections.abc import Mapping
from typing import Any

from fedlocal.data.tables.files.cells import as_text, clean_text, is_number

# Names of a last row with totals, without a colon.
TOTALS = {
    *("total", "totals", "grand total", "sum", "average", "mean"),
    *("summe", "gesamt", "gesamtsumme", "insgesamt", "durchschnitt", "mittelwert"),
    *("somme", "moyenne", "totale", "somma", "media", "suma", "totaal"),
}


def is_total(cell: str) -> bool:
    """Whether a cell may name a row of totals."""
    return cell.rstrip(" :").lower() in TOTALS


def without_empty_rows(frame: Any) -> Any:
    """Return the rows that have a value."""
    empty = frame.iloc[:, 0].isna().to_numpy(copy=True)
    # Few columns leave few rows to look at.
    for _, column in frame.iloc[:, 1 : 20 if empty.any() else 1].items():
        empty &= column.isna().to_numpy()
    if empty.any():
        empty[empty] = frame[empty].isna().all(axis=1).to_numpy()
    return frame[~empty] if empty.any() else frame


def without_names(frame: Any, names: Mapping[int, str]) -> tuple[Any, list[str]]:
    """Return the rows that do not repeat the names of the columns at these places, and a note."""
    if not names or any(kind.kind != "O" for kind in frame.dtypes[[*names]]):
        return frame, []
    rows = frame.index
    for place, name in names.items():
        rows = rows[as_text(frame.loc[rows, place]) == clean_text(name)]
        if rows.empty:
            return frame, []
    return frame.drop(index=rows), [f"repeated names left out ({len(rows)} lines)"]


def without_end(frame: Any, given: Mapping[str, Any]) -> tuple[Any, dict[str, int], list[str]]:
    """Return the rows above notes and totals, how many there are of `below` and `totals`, and notes.

    Numbers that are among the `given` choices are not guessed.
    """
    decimal, left = given["decimal"] or ".", dict[str, list[str]]()
    for kind, guess in (("below", _is_note), ("totals", _is_totals)):
        found = left[kind] = []
        while len(frame) > 1 and (
            len(found) < given[kind] if kind in given else guess(frame, decimal)
        ):
            found.append(clean_text(frame.iloc[-1].dropna().iloc[0])[:40])
            frame = frame.iloc[:-1]
    below, totals = left.values()
    lines = f"{len(below)} line{'s' * (len(below) > 1)}"
    notes = [f"{lines} below the table left out ({last})" for last in below[:1]]
    notes += [f"the last row left out ({name})" for name in totals]
    return frame, {"below": len(below), "totals": len(totals)}, notes


def _is_note(frame: Any, decimal: str) -> bool:
    """Whether the last row has a single text, where others have three cells or more."""
    cells = frame.iloc[-1].dropna().tolist()
    single = frame.shape[1] > 2 and len(cells) == 1
    return single and isinstance(cells[0], str) and not is_number(cells[0], decimal)


def _is_totals(frame: Any, decimal: str) -> bool:
    """Whether the last row has totals for certain.

    Its name stands among numbers, or a column is empty there and nowhere else.
    """
    last, others = frame.iloc[-1], frame.iloc[:-1]
    place = last.first_valid_index()
    name = last[place]
    if not isinstance(name, str) or not is_total(name.strip()) or (others[place] == name).any():
        return False
    # Several such rows may follow one another.
    others = others[[not is_total(str(cell).strip()) for cell in others[place]]]
    numbers = all(is_number(cell.strip(), decimal) for cell in others[place].dropna())
    return not others.empty and (numbers or others.loc[:, last.isna()].notna().all().any())
