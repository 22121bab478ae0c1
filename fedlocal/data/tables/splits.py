"""Choose a table's test rows: stratified, by group, by date, or from a test file."""

import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.dataset import Ties
from fedlocal.data.stratified_split import (
    check_test_fraction,
    split_within_clients,
    stratified_split,
)
from fedlocal.data.tables.columns import (
    BadCell,
    Column,
    Frame,
    column_to_floats,
    column_to_strings,
    encode_categories,
    format_name_list,
    uppercase_text_column,
)
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.data.tables.rows import TableRows
from fedlocal.data.tables.sheets import add_location_to_cell_errors, strip_table_suffixes
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_ISO_DATE_ADVICE = "write dates as 2024-01-31"
# Date formats that pandas does not guess.
_SHORT_DATE_FORMATS = ("%d.%m.%y", "%d/%m/%y", "%m/%d/%y", "%y/%m/%d", "%m/%Y", "%b %Y", "%B %Y")
# Range of plausible years; a date outside it is a placeholder for a missing date.
PLAUSIBLE_YEARS = 1700, 2200


def number_groups(column: Column) -> IntArray:
    """Convert a grouping column, such as the patient id, to one integer group id per row.

    Ids count from 0 in order of first appearance, ignoring letter case. A row without a value is a
    group of its own.
    """
    import pandas as pd

    groups, values = pd.factorize(uppercase_text_column(column))
    groups[groups < 0] = len(values) + np.arange((groups < 0).sum())
    return pd.factorize(groups)[0].astype(np.int64)


def encode_group_column(column: Column) -> IntArray:
    """Return the result of `number_groups`, and warn of merged and missing values."""
    if num_merged := column.nunique() - uppercase_text_column(column).nunique():
        log.warning(
            "%d values of %s differ from other values only in letter case, and are merged with"
            " them",
            num_merged,
            column.name,
        )
    if num_missing := int(column.isna().sum()):
        log.warning("%d rows have no %s, and each is a group of its own", num_missing, column.name)
    return number_groups(column)


def build_split_constraints(rows: TableRows) -> Ties | None:
    """Return each row's group id and timestamp, which train/test splits must respect.

    They come from the columns that the settings `group` and `split_by` name. The result is None if
    there is neither such a column nor a doubt about one.
    """
    group = rows.roles.group
    date = rows.roles.split_by
    frame = rows.frame
    doubt = rows.grouping.doubt
    if group is None and date is None and not doubt:
        return None
    groups = np.arange(len(frame)) if group is None else encode_group_column(frame[group])
    if group is not None and rows.client_ids is not None:
        pairs = np.unique(groups * len(rows.client_names) + rows.client_ids)
        if shared := int((np.bincount(pairs // len(rows.client_names)) > 1).sum()):
            log.warning(
                "%d values of %s occur at several clients; each is one group", shared, group
            )
    if date is None:
        return Ties(groups, doubt=doubt)
    times, _ = _parse_time_column(rows.sheets, str(date))
    return Ties(groups, times[frame.index], doubt=doubt)


def split_at_random(
    labels: IntArray | None,
    client_ids: IntArray,
    constraints: Ties | None,
    test_fraction: float,
    seed: int,
) -> tuple[IntArray, IntArray]:
    """Split at random, stratified by class and client; each client keeps a training example.

    Args:
        labels: Class of each example, [n]; None if labels must not affect the split.
        client_ids: Client of each example, [n].
        constraints: The group (such as the patient) of each example, to keep each group on one side
            of the split; None splits individual examples.
        test_fraction: Share to test on.
        seed: Seed of the split.

    Returns:
        The indices of the training examples, and those of the test examples.
    """
    if constraints is not None:
        group_labels = None if labels is None else constraints.rarest(labels)
        train_groups, test_groups = split_at_random(
            group_labels, constraints.rarest(client_ids), None, test_fraction, seed
        )
        train, test = constraints.examples(train_groups, test_groups)
        return train, test
    if labels is None:
        return split_within_clients(client_ids, len(client_ids), test_fraction, seed)
    train, test = stratified_split(client_ids * (labels.max() + 1) + labels, test_fraction, seed)
    is_untrained = ~np.isin(client_ids[test], client_ids[train])
    return np.sort(np.concatenate([train, test[is_untrained]])), test[~is_untrained]


def split_by_date(
    rows: TableRows, constraints: Ties, test_fraction: float, test_from: str | float | None
) -> tuple[IntArray, IntArray]:
    """Split a table's rows into a training set and a test set at a cutoff time.

    Rows before the cutoff are for training. Groups (such as patients) whose first row is at or
    after the cutoff are for testing. Later rows of the training groups are in neither set.

    `test_from` is the cutoff: an ISO date for a column of dates, and else a number. If it is None,
    the share `test_fraction` of the groups is tested.

    Returns:
        The indices of the training examples, and those of the test examples.

    Raises:
        ValueError: The training or the test set would be empty.
    """
    import pandas as pd

    assert constraints.times is not None
    check_test_fraction(test_fraction)
    column = rows.frame[rows.roles.split_by]
    cutoff = constraints.cut(test_fraction)
    if test_from is not None:
        _, has_dates = _parse_time_column(rows.sheets, column.name)
        try:
            if has_dates:
                cutoff = pd.to_datetime(str(test_from), format="ISO8601", utc=True).timestamp()
            else:
                cutoff = float(test_from)
        except ValueError:
            fix = _ISO_DATE_ADVICE if has_dates else "the column has numbers"
            raise ValueError(
                f"test_from={test_from} cannot be compared with the column; {fix}"
            ) from None
    train = np.flatnonzero(constraints.times < cutoff)
    test = np.flatnonzero(constraints.begins()[constraints.groups] >= cutoff)

    def describe_period(indices: IntArray) -> str:
        assert constraints.times is not None
        ends = indices[[constraints.times[indices].argmin(), constraints.times[indices].argmax()]]
        return " to ".join(column_to_strings(column.iloc[ends]))

    if not len(train) or (not len(test) and (test_fraction or test_from is not None)):
        subject = "rows" if rows.roles.group is None else f"values of {rows.roles.group} that begin"
        raise ValueError(
            f"split_by={column.name} leaves no {subject} on one side of the split; the column has"
            f" {describe_period(np.arange(len(column)))}"
        )
    if len(test):
        log.warning(
            "split by %s: trained on %s, tested on %s",
            column.name,
            describe_period(train),
            describe_period(test),
        )
    return train, test


def find_test_client_ids(
    path: Path, sheets: Sequence[Sheet], test_frame: Frame, train_rows: TableRows
) -> IntArray | None:
    """Return the client index of each test row; None if no row belongs to a known client.

    Clients are identified as in the training data: by the client column, or else by the file names
    in a folder. Rows of unknown clients get the index after the last client.
    """
    import pandas as pd

    if train_rows.roles.client in test_frame:
        column = test_frame[train_rows.roles.client]
    elif path.is_dir() and train_rows.roles.client is None and train_rows.client_ids is not None:
        owners = [one.layout.get("owner", strip_table_suffixes(one.path)) for one in sheets]
        names = np.repeat(owners, [len(one.frame) for one in sheets])
        column = pd.Series(names[test_frame.index])
    else:
        return None
    codes = encode_categories(column, train_rows.client_names)
    unknown: Column = column[codes < 0]
    if len(unknown_names := column_to_strings(unknown.drop_duplicates().dropna())):
        log.warning(
            "%s: %d rows belong to clients without training examples, and are used to test the"
            " global model: %s",
            path,
            (codes < 0).sum(),
            format_name_list(unknown_names),
        )
    return np.where(codes < 0, len(train_rows.client_names), codes) if (codes >= 0).any() else None


def check_groups_disjoint(path: Path, test_groups: Column, train_groups: Column) -> None:
    """Raise ValueError if a group has rows in a test file and among the training examples."""
    values, known = (
        column_to_strings(uppercase_text_column(c.dropna().drop_duplicates()))
        for c in (test_groups, train_groups)
    )
    overlap = values[encode_categories(values, [*known.unique()]) >= 0]
    if len(overlap):
        raise ValueError(
            f"{path}: {len(overlap)} values of {test_groups.name} are in the training examples, too"
            f" ({format_name_list(overlap)}); take their rows out of one table, or state with"
            " dataset.group=false that rows are independent"
        )


def _parse_time_column(sheets: Sequence[Sheet], column_name: str) -> tuple[FloatArray, bool]:
    """Convert the time column `column_name` of several tables to numbers in chronological order.

    Dates, including integers such as 20240131, become seconds since 1970, and each table may have
    its own date format. Other numbers, such as years, stay as they are.

    Returns:
        The time of each row of the concatenated tables, [n], and whether the column holds dates.

    Raises:
        ValueError: A cell that is not a date, an ambiguous order of day and month, or dates mixed
            with other numbers.
    """
    times = []
    file_by_is_date = dict[bool, str]()
    for sheet in sheets:
        column = sheet.frame[column_name]
        values = np.full(len(column), np.nan)
        if len(cells := column.dropna()):
            with add_location_to_cell_errors([sheet]):
                dates = _to_strings_if_dates(cells)
                values[cells.index] = (
                    column_to_floats(cells) if dates is None else _parse_timestamps(dates)
                )
            file_by_is_date[dates is not None] = str(sheet.path)
        times.append(values)
    if len(file_by_is_date) > 1:
        raise ValueError(
            f"{column_name} has numbers in {file_by_is_date[False]}, and dates in"
            f" {file_by_is_date[True]}; {_ISO_DATE_ADVICE}"
        )
    return np.concatenate(times), True in file_by_is_date


def _to_strings_if_dates(cells: Column) -> Column | None:
    """Return text, and integers such as 20240131, as strings; None for other numbers, as years."""
    if cells.dtype.kind not in "bif":
        return cells
    texts = column_to_strings(cells.drop_duplicates())
    if texts.str.fullmatch(r"(19|20)\d\d(0[1-9]|1[0-2])([0-2]\d|3[01])").all():
        return column_to_strings(cells)
    if texts.str.fullmatch(r"\d{3,4}(19|20)\d\d|\d\d?\.(19|20)\d?\d?").all():
        raise BadCell(cells, f"which looks like a date that ends in the year; {_ISO_DATE_ADVICE}")
    return None


def _parse_timestamps(cells: Column) -> FloatArray:
    """Parse date strings that share one format into seconds since 1970.

    >>> import pandas as pd
    >>> _parse_timestamps(pd.Series(["02/01/1970", "13/01/1970"])) / 86400
    array([ 1., 12.])
    """
    import pandas as pd
    from pandas.tseries.api import guess_datetime_format

    distinct = cells.drop_duplicates()
    sample = distinct.head(20).tolist()
    if re.match(r"\d{4}(-|\d{4}$)", sample[0]):
        formats = ["ISO8601"]
    else:
        # Dotted dates are day-first, and a leading year is followed by the month.
        is_dotted = re.match(r"\d\d?\.", sample[0])
        day_first = [True] if is_dotted else [False, not re.match(r"\d{4}", sample[0])]
        with warnings.catch_warnings(action="ignore"):
            guesses = {
                guess_datetime_format(cell, dayfirst=day) for cell in sample for day in day_first
            }
        formats = [*sorted(filter(None, guesses)), *_SHORT_DATE_FORMATS]
    attempts: list[Any] = [
        pd.to_datetime(distinct, format=one, errors="coerce", utc=True) for one in formats
    ]
    times = max(attempts, key=lambda each: each.count())
    setting = quote_argument(f"dataset.missing=[{cells.name}:VALUE]")
    advice = f"if it means a missing value, set {setting}"
    if (is_invalid := ~times.dt.year.between(*PLAUSIBLE_YEARS)).any():
        raise BadCell(
            distinct[is_invalid],
            f"which is not a date; {advice if times.count() else _ISO_DATE_ADVICE}",
        )
    for other in [each for each in attempts if not each.hasnans and (each != times).any()]:
        raise BadCell(
            distinct[times != other],
            f"in which the order of day and month is ambiguous; {_ISO_DATE_ADVICE}",
        )
    seconds = times.dt.tz_localize(None).to_numpy("datetime64[ms]").astype(np.int64) / 1000
    return seconds[pd.factorize(cells)[0]]
