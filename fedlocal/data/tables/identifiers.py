"""Detect identifier columns, such as patient numbers, which a model would memorize."""

import re
from collections.abc import Collection, Sequence

import numpy as np

from fedlocal.data.tables.columns import (
    Column,
    Frame,
    column_to_strings,
    filter_column_names_by_dtype,
)
from fedlocal.utils.arrays import IntArray

# Column names of identifiers if no value repeats: id, PassengerId, customerID, Patient No.
UNIQUE_ID_NAME = re.compile(
    r"(.*[\W_])?(?i:id|uuid|guid|index|nr\.?|no\.?|number)|.*[a-z](Id|ID)|(?i:unnamed: ?\d+)"
)
# Column names of identifiers if there are many values, which may repeat; few values mean sites.
RECORD_ID_NAME = re.compile(r"(.*[\W_])?(?i:id|uuid|guid)|.*[a-z](Id|ID)|(?i:.*nummer|name)")
_PERSON_WORDS = r"pat|patient(en)?|subj(ect)?|participant|proband(en)?|person"
# Column names that identify persons or their cases, however few values there are.
PERSON_ID_NAME = re.compile(
    rf"(?i)({_PERSON_WORDS}|case|fall|encounter|record|chart|nhs|versicherten)[\W_]?"
    r"(id|nr|no|nbr|num|number|nummer|name)\.?"
    r"|(.*[\W_])?(mrn|ssn)|medical.?record.*|usubjid|row.?names?"
    r"|(sur|last|first|family|given|full|nach|vor|familien)[\W_]?name"
)
# Column names that identify persons if values are numbered or many; "subject" may mean a topic.
PERSON_NOUN = re.compile(rf"(?i){_PERSON_WORDS}")
UNNAMED_COLUMN_REASON = "has no name, like an index that pandas wrote"
# Minimum number of rows for which consecutive integers in any order are a row counter.
MIN_IDENTIFIER_ROWS = 10
# Maximum number of distinct values in a column of sites.
MAX_SITES = 20


def find_identifier_columns(frames: Sequence[Frame], columns: Sequence[str]) -> dict[str, str]:
    """Find ID columns, such as patient or row numbers, which a model would only memorize.

    Args:
        frames: One frame per file.
        columns: Candidate input columns.

    Returns:
        A dict from column name to the reason why the column counts as an identifier.
    """
    reasons = _find_unnamed_columns([*frames[0].columns])
    reasons = {name: reasons[name] for name in columns if name in reasons}
    frames = [frame for frame in frames if len(frame)]
    counters = columns if max(map(len, frames), default=0) > 2 else []
    for frame in frames:
        counters = _find_row_number_columns(frame, counters)
    for name in [name for name in columns if name not in reasons]:
        parts = (frame[name] for frame in frames)
        if name in counters:
            reasons[name] = "is a row counter"
        elif UNIQUE_ID_NAME.fullmatch(name) and all(
            _is_unique_non_float(frame[name]) for frame in frames
        ):
            reasons[name] = "has a different value in each row"
        elif _is_identifier_name(name) and (
            count := max(map(_count_distinct_if_id_like, parts), default=0)
        ):
            reasons[name] = f"names {count} records"
    return reasons


def suggest_group_column(
    frame: Frame, columns: Collection[str], client_ids: IntArray | None
) -> list[str]:
    """Suggest `dataset.group` if one of `columns` seems to identify persons with several rows.

    Without that setting, one person's rows could be in both the training and the test set.
    `client_ids` gives each row's client; equal IDs at different clients are different persons.

    Returns:
        A list with one warning message, or an empty list.
    """
    import pandas as pd

    candidates = [
        name
        for name in columns
        if _is_identifier_name(name) and _count_distinct_if_id_like(frame[name])
    ]
    for name in sorted(candidates, key=lambda name: "name" in name.lower()):
        # Clients may number their persons alike.
        pairs = pd.DataFrame(
            {"name": frame[name], "owner": 0 if client_ids is None else client_ids}
        )
        count = int(pairs.dropna().duplicated(keep=False).sum())
        # A few namesakes are not one person.
        if count > len(frame) / 2 * ("name" in name.lower()):
            return [
                f"{count} rows share their {name} with others; if these rows belong to one person,"
                f" dataset.group={name} keeps them from being in both the training and the test set"
            ]
    return []


def _is_identifier_name(name: str) -> bool:
    """Return whether a column name suggests IDs of records or persons, as "patient_id" does."""
    return any(pattern.fullmatch(name) for pattern in (RECORD_ID_NAME, PERSON_ID_NAME, PERSON_NOUN))


def _find_unnamed_columns(names: Sequence[str]) -> dict[str, str]:
    """Find the columns with placeholder names such as "Unnamed: 0", which are likely row indices.

    Returns:
        A dict from each such name to a message on why the column is excluded. It is empty if all
        columns are unnamed, since the file then simply has no header.
    """
    unnamed = [
        name
        for place, name in enumerate(names, start=1)
        if name == f"column {place}" or re.fullmatch(r"(?i)unnamed: ?\d+", name)
    ]
    # If no column has a name, the file simply has no header.
    return {} if len(unnamed) == len(names) else dict.fromkeys(unnamed, UNNAMED_COLUMN_REASON)


def _find_row_number_columns(frame: Frame, columns: Collection[str]) -> list[str]:
    """Return those of `columns` that merely number the rows with consecutive integers.

    The numbers may be shuffled if the table has at least 10 rows; otherwise they must ascend.
    """
    integers = frame[filter_column_names_by_dtype(frame, columns, "i")]
    spans = integers.max() - integers.min()
    return [
        name
        for name in spans.index[spans == len(frame) - 1]
        if (np.diff(frame[name]) == 1).all()
        or (len(frame) >= MIN_IDENTIFIER_ROWS and frame[name].is_unique)
    ]


def _count_distinct_if_id_like(column: Column) -> int:
    """Count the distinct values of a suspected ID column; return 0 if they do not look like IDs.

    A column with fractional numbers, or with at most two distinct values, gives 0. A column with 3
    to 20 distinct values may list sites rather than persons, so it gives 0 unless its name refers
    to persons or their cases, as "patient_id" does.
    """
    values = column.dropna().drop_duplicates()
    name = str(column.name)
    if column.dtype.kind == "f" and (values % 1).any():
        return 0
    if len(values) > MAX_SITES or len(values) <= 2:
        return len(values) * (len(values) > 2)
    numbered = PERSON_NOUN.fullmatch(name) and column_to_strings(values).str.contains(r"\d").all()
    return len(values) if numbered or PERSON_ID_NAME.fullmatch(name) else 0


def _is_unique_non_float(column: Column) -> bool:
    """Return whether a column has no repeated value; always False for floats."""
    return column.dtype.kind != "f" and column.is_unique
