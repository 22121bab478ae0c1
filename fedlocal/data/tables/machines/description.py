"""Describe a machine's table by summary statistics, so that no row leaves the machine.

Each machine describes its table by names, kinds and statistics of the columns.
`build_shared_preprocessing` combines the descriptions into the preprocessing that every machine
applies.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np

from fedlocal.data.tables.columns import Column, column_to_floats, column_to_strings
from fedlocal.data.tables.files.frames import read_table_file
from fedlocal.data.tables.fitting import MAX_CATEGORIES, Target, infer_target_encoding
from fedlocal.data.tables.identifiers import MIN_IDENTIFIER_ROWS, may_name_rows
from fedlocal.data.tables.missing import Notation
from fedlocal.data.tables.overview import Overview, build_local_overview
from fedlocal.data.tables.preparation import describe_excluded_columns_and_rows
from fedlocal.data.tables.rows import ColumnRoles, check_units_and_values, read_rows
from fedlocal.data.tables.sheets import add_location_to_cell_errors
from fedlocal.data.tables.splits import build_split_constraints
from fedlocal.data.tables.units import estimate_p10_p90
from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.reading import read_json, wrap_parse_errors

# Rows that must share a text before a description names it: few rows may be one person.
DEFAULT_MIN_COUNT = 5
# Names of columns whose values identify persons, however often each value occurs.
PERSON_COLUMN_NAME = re.compile(r"(?i).*(name|patient|person)")

# Kinds of columns. The last kind is compatible with any kind on another machine.
NUMBERS = "numbers"
TEXTS = "texts"
CLASSES = "classes"
TOO_FEW_VALUES = "too few values"
# The keys of a column's description, by its kind, in addition to name, kind and known.
KEYS_BY_KIND = {
    NUMBERS: ("mean", "std", "median", "truth", "unique"),
    TEXTS: ("values", "unnamed"),
    CLASSES: ("values", "unnamed"),
    TOO_FEW_VALUES: (),
}
# Marks a column that is described as if all of its rows had the most common value.
WITHHELD = "withheld"


def describe_table_with_overview(
    path: str | Path,
    target: str | None = None,
    drop: Sequence[str] = (),
    keep: Sequence[str] = (),
    task: str = "auto",
    least: int = DEFAULT_MIN_COUNT,
    group: str | Literal[False] | None = None,
    missing: Sequence[Any] = (),
    units: Sequence[str] = (),
    positive: str | None = None,
    indicators: bool = False,
) -> tuple[dict[str, Any], Overview]:
    """Return a table's shareable summary statistics, and an overview for local display only.

    A deployment's coordinator merges the JSON-compatible statistics into one preprocessing.

    Args:
        path: The table file.
        target: Column to predict; None infers it.
        drop: Columns to exclude from the inputs.
        keep: Columns to keep as inputs although they look like identifiers.
        task: "classes", "numbers" (regression) or "auto".
        least: Privacy threshold. A category or class is listed only if this many rows have it. A
            column has statistics only if this many rows differ from its most common value.
        group: Grouping column, such as the patient; `least` then counts groups, not rows.
            None looks for an identifier of persons, and False treats rows as independent.
        missing: Codes that mean a missing value, such as -999.
        units: Unit conversions, such as "weight: 1 lb = 0.4536 kg".
        positive: The positive class in binary classification.
        indicators: Whether to request missing-value indicators for numeric columns.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: No such column, or a file that cannot be parsed.
    """
    import pandas as pd

    path = Path(path).expanduser()
    expected = [] if target is None else [target.lower()]
    roles = ColumnRoles(
        target, None, drop, keep, group, None, Notation.from_settings(missing, units)
    )
    rows = read_rows(
        path,
        roles,
        lambda r: [
            read_table_file(path, encoding="utf-8", names=expected, target=r.target, keep=keep)
        ],
    )
    frame = rows.frame
    target_column = rows.frame[rows.target]
    if (ties := build_split_constraints(rows)) is not None:
        ties.check_known()
    candidates = [name for name in rows.inputs if name not in rows.roles.keep]
    left_out = rows.left_out | {
        name: why for name in candidates if (why := _explain_identification_risk(frame[name]))
    }
    inputs = [name for name in rows.inputs if name not in left_out]
    # Where a person has several rows, `least` counts persons.
    person_ids = pd.Series(np.arange(len(frame)) if ties is None else ties.groups, frame.index)
    notation = check_units_and_values(path, rows, inputs)
    with add_location_to_cell_errors(rows.sheets):
        # A machine may hold one class only.
        has_one_class = target_column.nunique() < 2 and task != "numbers"
        if has_one_class:
            local_target = Target(rows.target, (*column_to_strings(target_column[:1]),))
        else:
            local_target = infer_target_encoding(target_column, task).with_positive(positive)
        description = {
            "format": FORMAT,
            "about": "statistics of a table, for `fedlocal-deploy describe`; it holds no rows, and"
            f" no text that fewer than {least} {'rows' if ties is None else 'groups'} have",
            "source": path.name,
            "rows": len(frame),
            "target": _compute_shareable_column_stats(
                target_column, person_ids, least, local_target.classes is not None
            ),
            "columns": [
                _compute_shareable_column_stats(frame[name], person_ids, least) for name in inputs
            ],
            "left_out": {**rows.dropped_rows, **left_out},
            "notation": vars(notation),
            # A run finds an unstated group itself, so that `dataset.group=false` can decline it.
            "group": group and rows.roles.group,
            "groups": None if ties is None else ties.count,
            "positive": positive,
            "indicators": indicators,
        }
    return description, build_local_overview(frame, local_target, inputs, rows.roles.group)


def _explain_identification_risk(column: Column) -> str:
    """Return why a text column could identify persons; "" if its values may be shared."""
    import pandas as pd

    if pd.api.types.is_numeric_dtype(column):
        return ""
    name = str(column.name)
    num_distinct = column.nunique()
    if num_distinct == len(column) > 2:
        return "has a different text in each row"
    if num_distinct > MAX_CATEGORIES:
        return f"{num_distinct} different texts"
    is_personal = PERSON_COLUMN_NAME.fullmatch(name) or may_name_rows(name)
    return "may identify persons" if is_personal else ""


def _compute_shareable_column_stats(
    column: Column, person_ids: Column, min_persons: int, is_class_target: bool = False
) -> dict[str, Any]:
    """Return a column's shareable statistics, withholding any that could expose a few persons.

    If fewer than `min_persons` persons differ from the most common value, only that value is
    described. The result then looks like that of a constant column, and so does not reveal
    whether anybody differs.

    `person_ids` has the person, or group, of each row.
    """
    import pandas as pd

    known = column.dropna()
    holders = person_ids[column.notna()]
    # A person counts for a value only if all of that person's rows have it.
    codes = known.factorize()[0]
    ends = pd.Series(codes).groupby(holders.to_numpy()).agg(["min", "max"]).to_numpy()
    is_common = codes == np.bincount(ends[ends[:, 0] == ends[:, 1], 0], minlength=1).argmax()
    if min_persons <= 1 or holders[~is_common].nunique() >= min_persons:
        return _compute_statistics(column, person_ids, min_persons, is_class_target)
    if not is_class_target and holders[is_common].nunique() < min_persons:
        count = len(column) if 2 * len(known) > len(column) else 0
        return {"name": str(column.name), "known": count, "kind": TOO_FEW_VALUES}
    # Where few persons lack the common value, the number of missing values would count them.
    rows = (
        person_ids if person_ids.drop(known.index[is_common]).nunique() < min_persons else holders
    )
    constant = known[is_common].iloc[:1].repeat(len(rows)).set_axis(rows.index)
    description = _compute_statistics(constant, rows, min_persons, is_class_target)
    description.pop("counts", None)
    if holders[is_common].nunique() < min_persons:
        description |= {"values": [], "unnamed": 1}
    return description | {WITHHELD: True}


def _compute_statistics(
    column: Column, person_ids: Column, min_persons: int, is_class_target: bool
) -> dict[str, Any]:
    """Return a column's numeric statistics, or the categories that `min_persons` persons share."""
    from pandas.api.types import is_bool_dtype, is_integer_dtype, is_numeric_dtype

    known = column.dropna()
    person_ids = person_ids[column.notna()]
    description: dict[str, Any] = {"name": str(column.name), "known": len(known)}
    if not is_class_target and known.empty:
        return {**description, "kind": TOO_FEW_VALUES}
    if is_class_target or not is_numeric_dtype(column):
        counts = column_to_strings(known).value_counts()
        holders = person_ids.groupby(column_to_strings(known)).nunique()
        values = sorted(map(str, holders.index[holders >= min_persons]))
        num_unlisted = len(counts) - len(values)
        description |= {
            "kind": CLASSES if is_class_target else TEXTS,
            "values": values,
            "unnamed": num_unlisted,
        }
        # Counts would reveal the size of an unlisted class by subtraction.
        return description | (
            {"counts": counts[values].tolist()} if is_class_target and not num_unlisted else {}
        )
    values = column_to_floats(known)
    constant = bool((values == values[0]).all())
    may_be_identifier = is_integer_dtype(column) and len(column) >= MIN_IDENTIFIER_ROWS
    return {
        **description,
        "kind": NUMBERS,
        # Rounding errors can give a constant column a nonzero standard deviation.
        "mean": float(values[0] if constant else values.mean()),
        "std": 0.0 if constant else float(values.std()),
        "median": float(np.median(values)),
        "truth": is_bool_dtype(column),
        "unique": bool(may_be_identifier and column.is_unique),
        # With ten rows or more, the range omits the smallest and the largest row.
        "usual": estimate_p10_p90(values)
        if person_ids.nunique() >= 2 * max(min_persons, DEFAULT_MIN_COUNT)
        else None,
    }


def has_withheld_statistics(description: Mapping[str, Any]) -> bool:
    """Return whether a machine's summary of a column omits statistics to protect a few persons."""
    return description["kind"] == TOO_FEW_VALUES or description.get(WITHHELD, False)


def describe_disclosed_statistics(table_stats: Mapping[str, Any]) -> list[str]:
    """Return log lines that show a site what its table's summary statistics disclose and omit."""
    parts = [table_stats["target"], *table_stats["columns"]]
    texts = [
        f"{part['name']} ({', '.join(part['values'])})" for part in parts if part.get("values")
    ]
    rare = [f"{part['name']} ({part['unnamed']})" for part in parts if part.get("unnamed")]
    names_by_heading = {
        "the description lists these text values; review them before you send it": texts,
        "text values and classes with too few rows, which the description does not list": rare,
        "statistics withheld, as fewer than --least rows differ from the most common value": [
            part["name"] for part in parts if has_withheld_statistics(part)
        ],
    } | Notation.from_settings(**table_stats["notation"]).summarize_settings()
    headline = (
        f"{table_stats['source']}: {table_stats['rows']} rows, the target is {parts[0]['name']}"
    )
    details = [
        f"{heading}: {', '.join(names)}" for heading, names in names_by_heading.items() if names
    ]
    return [headline, *details, *describe_excluded_columns_and_rows(table_stats["left_out"])]


def read_table_statistics(path: Path) -> dict[str, Any]:
    """Read and validate the JSON table statistics that `fedlocal-deploy describe` has written.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: The file is not the description of a table.
    """
    stored = read_json(path)
    with wrap_parse_errors(
        path, "the description of a table", "`fedlocal-deploy describe TABLE` makes one"
    ):
        stored = upgrade("table_description", stored, path)
        if "columns" not in stored:
            raise ValueError("it describes no columns")
        if "rows" not in stored:
            raise ValueError("it is already the result of joining descriptions")
        for part in (stored["target"], *stored["columns"]):
            for key in ("name", "known", *KEYS_BY_KIND[part["kind"]]):
                part[key]
        Notation.from_settings(**stored["notation"])
    return stored
