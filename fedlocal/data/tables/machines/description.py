"""Describe a machine's table by summary statistics, so that no row leaves the machine.

Each machine describes its table by names, kinds and statistics of the columns. `joining.join`
combines the descriptions into the preprocessing that every machine applies.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.columns import Column, numbers_of, texts_of
from fedlocal.data.tables.differences import compute_typical_range
from fedlocal.data.tables.fitting import MOST_CATEGORIES
from fedlocal.data.tables.identifiers import ID, MANY
from fedlocal.data.tables.machines.first_line import read_with_header_hint
from fedlocal.data.tables.notation import Notation
from fedlocal.data.tables.overview import Overview, build_local_overview
from fedlocal.data.tables.preparation import describe_left_out
from fedlocal.data.tables.rows import Roles, checked, read_rows
from fedlocal.data.tables.sheets import locate_cell_errors
from fedlocal.data.tables.splits import build_split_constraints
from fedlocal.data.tables.target import Target, fit_target
from fedlocal.utils.formats import FORMAT, check_format
from fedlocal.utils.reading import explain_parse_errors, read_json

# Rows that must share a text before a description names it: few rows may be one person.
LEAST = 5
# Names of columns whose values identify persons, however often each value occurs.
PERSONS = re.compile(r"(?i).*(name|patient|person)")

# Kinds of columns. The last kind is compatible with any kind on another machine.
NUMBERS = "numbers"
TEXTS = "texts"
CLASSES = "classes"
FEW = "too few values"
# The keys of a column's description, by its kind, in addition to name, kind and known.
TOLD = {
    NUMBERS: ("mean", "std", "median", "truth", "unique"),
    TEXTS: ("values", "unnamed"),
    CLASSES: ("values", "unnamed"),
    FEW: (),
}
# Marks a column that is described as if all of its rows had the most common value.
WITHHELD = "withheld"


def describe(path: str | Path, *given: Any, **named: Any) -> dict[str, Any]:
    """Return a table's summary statistics, for the coordinator of a deployment.

    The arguments are those of `described`.
    """
    return described(path, *given, **named)[0]


def described(
    path: str | Path,
    target: str | None = None,
    drop: Sequence[str] = (),
    keep: Sequence[str] = (),
    task: str = "auto",
    least: int = LEAST,
    group: str | None = None,
    missing: Sequence[Any] = (),
    units: Sequence[str] = (),
    positive: str | None = None,
    indicators: bool = False,
) -> tuple[dict[str, Any], Overview]:
    """Return a table's shareable summary statistics, and an overview for local display only.

    `least` rows, or groups, must share a text or class before the description lists it, and must
    differ from a column's most common value before it has statistics. See `fedlocal.data.csv`.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: No such column, or a file that cannot be parsed.
    """
    import pandas as pd

    path = Path(path).expanduser()
    expected = [] if target is None else [target.lower()]
    roles = Roles(target, None, drop, keep, group, None, Notation.of(missing, units))
    rows = read_rows(
        path, roles, lambda r: [read_with_header_hint(path, expected, target=r.target, keep=keep)]
    )
    frame = rows.frame
    goal = rows.frame[rows.target]
    ties = build_split_constraints(rows)
    unsure = [name for name in rows.inputs if name not in rows.roles.keep]
    left_out = rows.left_out | {
        name: why for name in unsure if (why := _explain_private_column(frame[name]))
    }
    inputs = [name for name in rows.inputs if name not in left_out]
    # Where a person has several rows, `least` counts persons.
    who = pd.Series(np.arange(len(frame)) if ties is None else ties.groups, frame.index)
    notation = checked(path, rows, inputs)
    with locate_cell_errors(rows.sheets):
        # A machine may hold one class only.
        one = goal.nunique() < 2 and task != "numbers"
        if one:
            here = Target(rows.target, (*texts_of(goal[:1]),))
        else:
            here = fit_target(goal, task).with_positive(positive)
        found = {
            "format": FORMAT,
            "about": "statistics of a table, for `fedlocal-deploy describe`; it holds no rows, and"
            f" no text that fewer than {least} {'rows' if ties is None else 'groups'} have",
            "source": path.name,
            "rows": len(frame),
            "target": _describe_column(goal, who, least, here.classes is not None),
            "columns": [_describe_column(frame[name], who, least) for name in inputs],
            "left_out": {**rows.lost, **left_out},
            "notation": vars(notation),
            "group": rows.roles.group,
            "groups": None if ties is None else ties.count,
            "positive": positive,
            "indicators": indicators,
        }
    return found, build_local_overview(frame, here, inputs, rows.roles.group)


def _explain_private_column(column: Column) -> str:
    """Return why a column's texts must not leave the machine; "" if they may be listed."""
    import pandas as pd

    if pd.api.types.is_numeric_dtype(column):
        return ""
    name = str(column.name)
    different = column.nunique()
    if different == len(column) > 2:
        return "has a different text in each row"
    if different > MOST_CATEGORIES:
        return f"{different} different texts"
    return "may identify persons" if PERSONS.fullmatch(name) or ID.fullmatch(name) else ""


def _describe_column(
    column: Column, who: Column, least: int, classes: bool = False
) -> dict[str, Any]:
    """Return a column's shareable statistics, withholding any that could expose a few persons.

    If fewer than `least` persons differ from the most common value, only that value is
    described. A constant column gets the same description, or withholding would show that somebody
    differs.

    Args:
        column: The column's cells.
        who: The person, or group, of each row.
        least: Minimum number of persons behind any reported value.
        classes: Whether the column is a classification target.
    """
    known = column.dropna()
    holders = who[column.notna()]
    is_common = _mark_most_common(known, holders)
    if least <= 1 or holders[~is_common].nunique() >= least:
        return _compute_statistics(column, who, least, classes)
    if not classes and holders[is_common].nunique() < least:
        count = len(column) if 2 * len(known) > len(column) else 0
        return {"name": str(column.name), "known": count, "kind": FEW}
    # Where few persons lack the common value, the number of missing values would count them.
    rows = who if who.drop(known.index[is_common]).nunique() < least else holders
    constant = known[is_common].iloc[:1].repeat(len(rows)).set_axis(rows.index)
    about = _compute_statistics(constant, rows, least, classes)
    about.pop("counts", None)
    if holders[is_common].nunique() < least:
        about |= {"values": [], "unnamed": 1}
    return about | {WITHHELD: True}


def _mark_most_common(known: Column, who: Column) -> NDArray[np.bool_]:
    """Return a mask of the rows that have the most common value, counted by persons.

    A person counts for a value only if all of that person's rows have it.
    """
    import pandas as pd

    codes = known.factorize()[0]
    ends = pd.Series(codes).groupby(who.to_numpy()).agg(["min", "max"]).to_numpy()
    return codes == np.bincount(ends[ends[:, 0] == ends[:, 1], 0], minlength=1).argmax()


def _compute_statistics(column: Column, who: Column, least: int, classes: bool) -> dict[str, Any]:
    """Return a column's numeric statistics, or the categories that enough persons share.

    The arguments are those of `_describe_column`.
    """
    from pandas.api.types import is_bool_dtype, is_integer_dtype, is_numeric_dtype

    known = column.dropna()
    who = who[column.notna()]
    about: dict[str, Any] = {"name": str(column.name), "known": len(known)}
    if not classes and known.empty:
        return {**about, "kind": FEW}
    if classes or not is_numeric_dtype(column):
        counts = texts_of(known).value_counts()
        holders = who.groupby(texts_of(known)).nunique()
        values = sorted(map(str, holders.index[holders >= least]))
        others = len(counts) - len(values)
        about |= {"kind": CLASSES if classes else TEXTS, "values": values, "unnamed": others}
        # Counts would reveal the size of an unlisted class by subtraction.
        return about | ({"counts": counts[values].tolist()} if classes and not others else {})
    values = numbers_of(known)
    constant = bool((values == values[0]).all())
    whole = is_integer_dtype(column) and len(column) >= MANY
    return {
        **about,
        "kind": NUMBERS,
        # Rounding errors can give a constant column a nonzero standard deviation.
        "mean": float(values[0] if constant else values.mean()),
        "std": 0.0 if constant else float(values.std()),
        "median": float(np.median(values)),
        "truth": is_bool_dtype(column),
        "unique": bool(whole and column.is_unique),
        # With ten rows or more, the range omits the smallest and the largest row.
        "usual": compute_typical_range(values) if who.nunique() >= 2 * max(least, LEAST) else None,
    }


def is_withheld(part: Mapping[str, Any]) -> bool:
    """Return whether the description of a column lacks its statistics."""
    return part["kind"] == FEW or part.get(WITHHELD, False)


def lines(description: Mapping[str, Any]) -> list[str]:
    """Return log lines that summarize what a description contains and what it leaves out."""
    parts = [description["target"], *description["columns"]]
    texts = [
        f"{part['name']} ({', '.join(part['values'])})" for part in parts if part.get("values")
    ]
    rare = [f"{part['name']} ({part['unnamed']})" for part in parts if part.get("unnamed")]
    said = {
        "the description lists these text values; review them before you send it": texts,
        "text values and classes with too few rows, which the description does not list": rare,
        "statistics withheld, as fewer than --least rows differ from the most common value": [
            part["name"] for part in parts if is_withheld(part)
        ],
    } | Notation.of(**description["notation"]).lines()
    about = f"{description['source']}: {description['rows']} rows, the target is {parts[0]['name']}"
    told = [f"{what}: {', '.join(names)}" for what, names in said.items() if names]
    return [about, *told, *describe_left_out(description["left_out"])]


def read_description(path: Path) -> dict[str, Any]:
    """Read and validate a JSON file with a table's summary statistics; see `describe`.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: The file is not the description of a table.
    """
    stored = read_json(path)
    with explain_parse_errors(
        path, "the description of a table", "`fedlocal-deploy describe TABLE` makes one"
    ):
        check_format(path, stored["format"])
        if "columns" not in stored:
            raise ValueError("it describes no columns")
        if "rows" not in stored:
            raise ValueError("it is already the result of joining descriptions")
        for part in (stored["target"], *stored["columns"]):
            for key in ("name", "known", *TOLD[part["kind"]]):
                part[key]
        Notation.of(**stored.get("notation", {}))
    return stored
