"""Tables of a deployment: all machines prepare theirs alike, and no row leaves any of them.

Each machine describes its table by names, kinds and statistics of the columns. `joining.join`
makes of the descriptions the preparation that every machine applies.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import Column, listed, numbers_of, texts_of
from fedlocal.data.tables.fitting import (
    ID,
    MANY,
    MOST_CATEGORIES,
    find_column,
    find_columns,
    find_target,
    fit_target,
    record_names,
)
from fedlocal.data.tables.machines.first_line import read_named
from fedlocal.utils.formats import FORMAT, check_format
from fedlocal.utils.reading import parsing, read_json

# Rows that must share a text before a description names it: few rows may be one person.
LEAST = 5
# Columns whose texts name persons, however often each stands there.
PERSONS = re.compile(r"(?i).*(name|patient|person)")

# Kinds of columns, and what is told of each beside name, kind and number of known values. The last
# one goes with all others.
NUMBERS, TEXTS, CLASSES, FEW = "numbers", "texts", "classes", "too few values"
TOLD = {
    NUMBERS: ("mean", "std", "median", "truth", "unique"),
    TEXTS: ("values", "unnamed"),
    CLASSES: ("values", "unnamed"),
    FEW: (),
}


def describe(
    path: str | Path,
    target: str | None = None,
    drop: Sequence[str] = (),
    keep: Sequence[str] = (),
    task: str = "auto",
    least: int = LEAST,
) -> dict[str, Any]:
    """Return what the coordinator of a deployment needs to know about a table.

    Args:
        path: The file.
        target: Column to predict; by default see `find_target`.
        drop: Columns that are no inputs.
        keep: Columns that are inputs though they look like names of records or persons.
        task: Whether the target has "classes" or "numbers".
        least: Number of rows that must share a text or class before it is named.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: No such column, or what the reader refuses.
    """
    path = Path(path).expanduser()
    frame = read_named(path, [] if target is None else [target.lower()])
    names = [str(name) for name in frame]
    dropped = {name: "as you say" for name in find_columns(names, drop, "drop")}
    kept = find_columns(names, keep, "keep")
    free = [name for name in names if name not in dropped]
    goal = find_target(free or names) if target is None else find_column(names, target, "target")
    inputs = [name for name in free if name != goal]
    frame = frame[frame[goal].notna()]
    records = {name: reason for name in inputs if (reason := _names_rows(frame[name]))}
    records |= record_names([frame], inputs)
    left_out = {name: reason for name, reason in records.items() if name not in {goal, *kept}}
    left_out |= dropped
    try:
        return {
            "format": FORMAT,
            "about": "statistics of a table, for `fedlocal-deploy describe`; it holds no rows, and"
            f" no text that fewer than {least} rows have",
            "source": path.name,
            "rows": len(frame),
            "target": _described(frame[goal], least, _has_classes(frame[goal], task)),
            "columns": [_described(frame[name], least) for name in inputs if name not in left_out],
            "left_out": left_out,
        }
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error


def _names_rows(column: Column) -> str:
    """Return why the texts of a column must stay where they are; "" if they may be named."""
    import pandas as pd

    if pd.api.types.is_numeric_dtype(column):
        return ""
    name, different = str(column.name), column.nunique()
    if different == len(column) > 2:
        return "another text in each row"
    if different > MOST_CATEGORIES:
        return f"{different} different texts"
    return "may name persons" if PERSONS.fullmatch(name) or ID.fullmatch(name) else ""


def _has_classes(column: Column, task: str) -> bool:
    # A machine may hold one class only.
    one = column.nunique() < 2 and task != "numbers"
    return one or fit_target(column, task).classes is not None


def _described(column: Column, least: int, classes: bool = False) -> dict[str, Any]:
    from pandas.api.types import is_bool_dtype, is_integer_dtype, is_numeric_dtype

    known = column.dropna()
    about: dict[str, Any] = {"name": str(column.name), "known": len(known)}
    if not classes and len(known) < max(least, 1):
        return {**about, "kind": FEW}
    if classes or not is_numeric_dtype(column):
        counts = texts_of(known).value_counts()
        values = sorted(map(str, counts.index[counts >= least]))
        others = len(counts) - len(values)
        return {**about, "kind": CLASSES if classes else TEXTS, "values": values, "unnamed": others}
    values = numbers_of(known)
    constant = bool((values == values[0]).all())
    whole = is_integer_dtype(column) and len(column) >= MANY
    return {
        **about,
        "kind": NUMBERS,
        # Rounding gives equal numbers a deviation.
        "mean": float(values[0] if constant else values.mean()),
        "std": 0.0 if constant else float(values.std()),
        "median": float(np.median(values)),
        "truth": is_bool_dtype(column),
        "unique": bool(whole and column.is_unique),
    }


def lines(description: Mapping[str, Any]) -> list[str]:
    """Return in few words what a description tells, and what it leaves out."""
    parts = [description["target"], *description["columns"]]
    texts = [f"{part['name']} ({listed(part['values'])})" for part in parts if part.get("values")]
    rare = [f"{part['name']} ({part['unnamed']})" for part in parts if part.get("unnamed")]
    left_out = [f"{name} ({reason})" for name, reason in description["left_out"].items()]
    said = {
        "it names these texts; look at them before you send it": texts,
        "texts and classes of too few rows, which it does not name": rare,
        "left out": left_out,
    }
    about = f"{description['source']}: {description['rows']} rows, the target is {parts[0]['name']}"
    return [about, *(f"{what}: {listed(names)}" for what, names in said.items() if names)]


def read_description(path: Path) -> dict[str, Any]:
    """Read what `describe` has returned, from a JSON file.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: No description.
    """
    stored = read_json(path)
    with parsing(path, "the description of a table", "`fedlocal-deploy describe TABLE` makes one"):
        check_format(path, stored["format"])
        if "rows" not in stored:
            raise ValueError("it is joined already")
        for part in (stored["target"], *stored["columns"]):
            for key in ("name", "known", *TOLD[part["kind"]]):
                part[key]
    return stored
