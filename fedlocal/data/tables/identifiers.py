"""Detect identifier columns, such as patient numbers, which a model would memorize."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from fedlocal.data.tables.columns import (
    Column,
    Frame,
    column_to_strings,
    filter_column_names_by_dtype,
    uppercase_text_column,
)
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.machine.systems import quote_argument

# Column names of identifiers if no value repeats: id, PassengerId, customerID, No.
_EXPLICIT_ID_NAME = re.compile(
    r"(.*[\W_])?(?i:id|idx|uuid|guid)|.*[a-z](Id|ID)"
    r"|(?i:index|nr\.?|no\.?|number|row|obs|#|unnamed: ?\d+|__index_level_\d+__)"
)
# Names that identifiers share with measurements: Order No, platelet_number, body_mass_index.
_NUMBER_NAME = re.compile(r".*[\W_](?i:index|nr\.?|no\.?|number)")
# Names of measurements whose values may be consecutive.
_TIME_NAME = re.compile(r"(?i)(.*[\W_])?(year|yr|quarter|month|week|day|hour|time|t|period|age)s?")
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
# Further names of persons' identifiers, among those of `RECORD_ID_NAME`.
_PERSON_ROLE_ID = re.compile(
    rf"(?i)(.*[\W_])?({_PERSON_WORDS}|customer|user|student|employee|member|speaker|respondent"
    r"|individual|donor|child)[\W_]?(id|uuid|guid)"
)
_UNNAMED_REASON = "has no name, like an index that pandas wrote"
_DOUBT = "has another whole number in each row, and may be an identifier"
# Minimum number of rows for which consecutive integers in any order are a row counter.
MIN_IDENTIFIER_ROWS = 10
# Maximum number of distinct values in a column of sites.
MAX_SITES = 20


def find_identifier_columns(frames: Sequence[Frame], columns: Sequence[str]) -> dict[str, str]:
    """Find ID columns, such as patient or row numbers, which a model would only memorize.

    `frames` has one frame per file. The result is the reason by column name. Pass it to
    `refuse_doubtful_identifiers`, since it also has the columns that may be measurements.
    """
    unnamed = [
        name
        for place, name in enumerate(frames[0].columns, start=1)
        if name == f"column {place}" or re.fullmatch(r"(?i)unnamed: ?\d+", name)
    ]
    # If no column has a name, the file simply has no header.
    indices = {*unnamed} if len(unnamed) < len(frames[0].columns) else ()
    reasons = {name: _UNNAMED_REASON for name in columns if name in indices}

    frames = [frame for frame in frames if len(frame)]
    counters = columns if max(map(len, frames), default=0) > 2 else []
    for frame in frames:
        # A counter has consecutive integers, which may be shuffled only in a long table.
        integers = frame[filter_column_names_by_dtype(frame, counters, "i")]
        spans = integers.max() - integers.min()
        counters = [
            name
            for name in spans.index[spans == len(frame) - 1]
            if (np.diff(frame[name]) == 1).all()
            or (len(frame) >= MIN_IDENTIFIER_ROWS and frame[name].is_unique)
        ]

    has_many_rows = sum(map(len, frames)) >= MIN_IDENTIFIER_ROWS
    for name in [name for name in columns if name not in reasons]:
        is_named = may_name_rows(name)
        parts = [frame[name] for frame in frames] if is_named or _is_identifier_name(name) else []
        is_unique = is_named and all(part.dtype.kind != "f" and part.is_unique for part in parts)
        # The first column of a file without a header is as unnamed as pandas' index.
        if name in counters and (parts or name == "column 1"):
            reasons[name] = "is a row counter"
        elif is_unique and (is_explicit_id_name(name) or parts[0].dtype.kind != "i"):
            reasons[name] = "has a different value in each row"
        elif _is_identifier_name(name) and (
            count := max(map(_count_distinct_if_id_like, parts), default=0)
        ):
            reasons[name] = f"names {count} records"
        elif has_many_rows and (is_unique or name in counters) and not _TIME_NAME.fullmatch(name):
            reasons[name] = _DOUBT
    return reasons


def refuse_doubtful_identifiers(source: object, reasons: Mapping[str, str]) -> None:
    """Raise ValueError if `find_identifier_columns` cannot tell a column from a measurement."""
    for name in (name for name, reason in reasons.items() if reason == _DOUBT):
        keep, drop = (quote_argument(f"dataset.{key}=[{name}]") for key in ("keep", "drop"))
        raise ValueError(
            f"{source}: the column {name} {_DOUBT}; {keep} makes it an input, and {drop} leaves it"
            " out"
        )


def may_name_rows(name: str) -> bool:
    """Return whether a column's name is that of an identifier, if its values do not repeat."""
    return is_explicit_id_name(name) or _NUMBER_NAME.fullmatch(name) is not None


def is_explicit_id_name(name: str) -> bool:
    """Return whether a column's name says that it identifies rows, as `PassengerId` does."""
    return _EXPLICIT_ID_NAME.fullmatch(name.strip("'")) is not None


class Grouping(NamedTuple):
    """The group column of a table, or the reason why it is unknown.

    Attributes:
        column: The identifier of persons who have several rows; None if there is not exactly one.
        doubt: Why the rows cannot be split without a further setting; "" if they can.
    """

    column: str | None = None
    doubt: str = ""


def find_grouping(
    frame: Frame, columns: Iterable[str], dropped: Collection[str], client_ids: IntArray | None
) -> Grouping:
    """Find the column whose equal values must stay on one side of every split.

    Args:
        frame: The rows.
        columns: The columns that are neither the target, nor the client, nor stated as inputs.
        dropped: Those that the user has dropped. They count only if they identify persons, and if
            no other column does.
        client_ids: The client of each row; None for a single client.
    """
    named = [name for name in columns if _is_identifier_name(name)]
    identifiers = [name for name in named if _count_distinct_if_id_like(frame[name])]
    if any(map(_is_person_id_name, identifiers)):
        # The number says who is a namesake.
        identifiers = [name for name in identifiers if not _is_proper_name(name)]
    owners = np.zeros(len(frame), np.int64) if client_ids is None else client_ids
    repeated = [name for name in identifiers if _has_repeats(frame[name], owners)]
    candidates = [name for name in repeated if name not in dropped]
    if not any(map(_is_person_id_name, candidates)):
        candidates += [name for name in repeated if name in dropped and _is_person_id_name(name)]
    if not candidates:
        return Grouping()
    if len(candidates) == 1 and _is_person_id_name(candidates[0]):
        return Grouping(candidates[0])
    first = next(filter(_is_person_id_name, candidates), candidates[0])
    return Grouping(
        doubt=f"several rows have the same {' or '.join(candidates)}, so a split by row could test"
        f" on what the model was trained on. dataset.group={first} keeps such rows together, and"
        " dataset.group=false splits by row; a column that does not tie rows belongs in"
        " dataset.drop, or as an input in dataset.keep"
    )


def _has_repeats(column: Column, owners: IntArray) -> bool:
    """Return whether several rows of an identifier, whose clients are `owners`, are one unit."""
    import pandas as pd

    name = str(column.name)
    values = pd.factorize(uppercase_text_column(column))[0]
    values, owners = values[values >= 0], owners[values >= 0]
    _, pairs, counts = np.unique(
        owners * len(column) + values, return_inverse=True, return_counts=True
    )
    if len(counts) == len(np.unique(owners)):
        # The column names the clients.
        return False
    is_repeated = counts[pairs] > 1
    if _is_proper_name(name):
        # A few namesakes are not one person.
        return bool(is_repeated.mean() > 0.5)
    # Clients that number their persons alike share most values; patients who move share a few.
    is_shared = np.bincount(values)[values] > 1
    share = (np.bincount(owners, is_shared) / np.bincount(owners).clip(1)).max()
    return bool(is_repeated.any() or (_is_person_id_name(name) and 0 < share <= 0.5))


def _is_proper_name(name: str) -> bool:
    return "name" in name.lower()


def _is_person_id_name(name: str) -> bool:
    patterns = PERSON_ID_NAME, PERSON_NOUN, _PERSON_ROLE_ID
    return not _is_proper_name(name) and any(pattern.fullmatch(name) for pattern in patterns)


def _is_identifier_name(name: str) -> bool:
    """Return whether a column name suggests IDs of records or persons, as "patient_id" does."""
    return any(pattern.fullmatch(name) for pattern in (RECORD_ID_NAME, PERSON_ID_NAME, PERSON_NOUN))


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
