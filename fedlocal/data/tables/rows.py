"""Assign each column of a table its role: target, client, group, date, input or unused."""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.loaders.names import check_distinct_names
from fedlocal.data.split_names import SPLIT_BY_NAME, SPLIT_NAMES
from fedlocal.data.tables.columns import (
    Frame,
    column_to_strings,
    filter_column_names_by_dtype,
    format_name_list,
    resolve_column_name,
    resolve_column_selectors,
)
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.data.tables.fitting import find_target_name
from fedlocal.data.tables.identifiers import (
    Grouping,
    find_grouping,
    find_identifier_columns,
    refuse_doubtful_identifiers,
)
from fedlocal.data.tables.missing import (
    Notation,
    describe_possible_missing_codes,
    match_column_case,
    refuse_words_among_numbers,
)
from fedlocal.data.tables.sheets import (
    check_required_columns,
    concatenate_sheets,
    describe_duplicate_files,
    map_files_to_clients,
    resolve_column_units,
)
from fedlocal.data.tables.units import describe_mixed_units, list_client_column_warnings
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_CLIENT_COLUMN_NAME = re.compile(r"client([ _-]?(id|name))?", re.IGNORECASE)

# Name of the client that gets the rows whose client cell is empty.
UNNAMED_CLIENT = "without a name"
DROPPED_REASON = "listed in drop"


@dataclass(frozen=True)
class ColumnRoles:
    """The user's settings for what each column is used for; see `fedlocal.data.csv`.

    A column is given by its name or its 1-based number.

    Attributes:
        target: Column to predict.
        client: Column that names the client of each row.
        drop: Columns to exclude from the inputs.
        keep: Columns to keep as inputs although they look like record identifiers.
        group: Grouping column. Rows with the same value stay together in every split. None
            looks for an identifier of persons, and False splits by row.
        split_by: Column of dates or numbers; the latest rows form the test set.
        notation: Missing-value codes and unit conversions.
        inputs: If a preprocessing file selects the columns, the target's name followed by the input
            names; None to select the inputs automatically.
        chosen_by: Name of that preprocessing file.
        texts: Columns whose cells are read as text.
    """

    target: str | int | None = None
    client: str | int | None = None
    drop: Sequence[str | int] = ()
    keep: Sequence[str | int] = ()
    group: str | int | None = None
    split_by: str | int | None = None
    notation: Notation = field(default_factory=Notation)
    inputs: Collection[str] | None = None
    chosen_by: str = ""
    texts: Collection[str] = ()

    def __post_init__(self) -> None:
        if isinstance(self.keep, str | int):
            object.__setattr__(self, "keep", [self.keep])


@dataclass(frozen=True)
class TableRows:
    """The rows of a table that have a target value, with their clients and the column roles.

    Attributes:
        sheets: The table of each file.
        frame: The examples; its index counts the rows of all files.
        roles: Which columns are the target, client, group and date, spelled as in the table.
        inputs: Columns that may be inputs.
        left_out: Reason for each column that is left out.
        client_ids: Client of each example, an index of `client_names`; None without clients.
        client_names: Names of the clients.
        dropped_rows: Reason for dropped rows, keyed by a phrase such as "3 rows".
        grouping: What was found in place of a stated `roles.group`.
    """

    sheets: Sequence[Sheet]
    frame: Frame
    roles: ColumnRoles
    inputs: list[str]
    left_out: dict[str, str]
    client_ids: IntArray | None
    client_names: tuple[str, ...]
    dropped_rows: Mapping[str, str] = field(default_factory=dict)
    grouping: Grouping = field(default_factory=Grouping)

    @property
    def target(self) -> str:
        """Name of the column to predict."""
        return str(self.roles.target)

    def filter_rows(self, kept: NDArray[np.bool_], why: str) -> TableRows:
        """Return a copy with the rows in a mask, and record why the other rows were dropped."""
        if kept.all():
            return self
        count = f"{(~kept).sum()} {'more ' * len(self.dropped_rows)}rows"
        client_ids = None if self.client_ids is None else self.client_ids[kept]
        return replace(
            self,
            frame=self.frame[kept],
            client_ids=client_ids,
            dropped_rows={**self.dropped_rows, count: why},
        )


def read_rows(
    path: Path, roles: ColumnRoles, parse_files: Callable[[ColumnRoles], list[Sheet]]
) -> TableRows:
    """Read a table's files, choose its target and input columns, and assign rows to clients.

    Missing-value codes and unit conversions are applied. Rows without a target or a `split_by`
    value are dropped. Duplicate files and settings without effect cause warnings.

    `path` is a file, or a folder with one for each client. `parse_files` parses the files with the
    given column settings, and returns one table per file.

    Raises:
        ValueError: No such column, or files with different columns or units.
    """
    sheets = []
    columns = dict.fromkeys(name for name in roles.inputs or () if "*" not in name)
    present = dict[str, None]()
    for sheet in parse_files(roles):
        sheets.append(match_column_case(sheet, columns | present))
        present |= dict.fromkeys(sheets[-1].frame.columns.tolist())
    if roles.inputs is not None:
        check_required_columns(
            sheets[:1], [next(iter(roles.inputs))], f"is the target in {roles.chosen_by}"
        )
    resolved = _resolve_column_roles(path, sheets, [*present], roles)
    target_columns = [sheet.frame[resolved.target] for sheet in sheets]
    if roles.target is None and any(
        column.dtype.kind == "O" and (column.hasnans or (column == "None").any())
        for column in target_columns
    ):
        # The words for missing values may be classes.
        return read_rows(path, replace(roles, target=resolved.target), parse_files)
    left_out = dict.fromkeys(
        resolve_column_selectors([*present], roles.drop, "drop"), DROPPED_REASON
    )
    dropped = {*left_out}
    role_reasons = {
        resolved.group: "is the group column",
        resolved.split_by: "is the split_by column",
    }
    kept = {*resolve_column_selectors([*present], roles.keep, "keep")}
    left_out |= {str(name): why for name, why in role_reasons.items() if name not in {None, *kept}}
    available = [name for name in present if name not in left_out]
    inputs = [name for name in available if name not in (resolved.target, resolved.client)]
    used = [
        *inputs,
        *(str(name) for name in (resolved.target, resolved.split_by) if name is not None),
    ]
    for line in (
        *resolved.notation.describe_unused_settings(sheets, present),
        *describe_duplicate_files(sheets),
    ):
        log.warning("%s: %s", path, line)
    name_columns = resolved.client, resolved.group
    sheets = [
        resolved.notation.apply_to_sheet(sheet, used, roles.texts, name_columns) for sheet in sheets
    ]
    if roles.inputs is None:
        candidates = [name for name in inputs if name not in kept]
        left_out |= find_identifier_columns([sheet.frame for sheet in sheets], candidates)
        refuse_doubtful_identifiers(path, left_out)
        inputs = [name for name in inputs if name not in left_out]
    frame = concatenate_sheets(sheets)
    client_ids, client_names = _assign_clients(path, sheets, frame, resolved.client)
    check_distinct_names(client_names, f"{path}: the clients")
    rows = TableRows(
        sheets, frame, replace(resolved, keep=[*kept]), inputs, left_out, client_ids, client_names
    )
    for name in filter(None, (resolved.target, resolved.split_by)):
        rows = rows.filter_rows(rows.frame[name].notna().to_numpy(), f"no {name}")
    if roles.group is not None:
        return rows
    stated = {resolved.target, resolved.client, resolved.split_by, *kept, *(roles.inputs or ())}
    others = [name for name in present if name not in stated]
    grouping = find_grouping(rows.frame, others, dropped, rows.client_ids)
    if grouping.column is None:
        return replace(rows, grouping=grouping)
    reason = "is the group column: its rows stay on one side of every split"
    return replace(
        rows,
        roles=replace(rows.roles, group=grouping.column),
        inputs=[name for name in rows.inputs if name != grouping.column],
        left_out=rows.left_out | {grouping.column: reason},
        grouping=grouping,
    )


def _resolve_column_roles(
    path: Path, sheets: Sequence[Sheet], columns: list[str], roles: ColumnRoles
) -> ColumnRoles:
    """Resolve the user's target, client, group and date settings to exact column names.

    `columns` has the column names of all files. Without a target setting, the target is inferred.
    """
    requested = {key: getattr(roles, key) for key in ("target", "client", "group", "split_by")}
    resolved: dict[str, Any] = {
        key: resolve_column_name(columns, name, key)
        for key, name in requested.items()
        if name is not None and not (key == "group" and name is False)
    }
    if conflicts := [
        key for key in ("group", "split_by") if resolved.get(key, 0) == resolved.get("target")
    ]:
        raise ValueError(
            f"{conflicts[0]}={requested[conflicts[0]]} is the target; give another column"
        )
    dropped = {*resolve_column_selectors(columns, roles.drop, "drop")} - {*resolved.values()}
    check_required_columns(sheets, [name for name in columns if name not in dropped])
    taken = dropped | {name for key, name in resolved.items() if key != "target"}
    available = dict.fromkeys(name for name in columns if name not in taken)
    if len(available) < 2 - bool(roles.keep):
        raise ValueError(
            f"{path}: a target and an input are needed, but the usable columns are only:"
            f" {format_name_list(available)}"
        )
    if roles.target is None:
        usable = ([name for name in each.frame if name in available] for each in sheets)
        targets = {find_target_name(names) or names[-1] for names in usable}
        if len(targets) > 1:
            raise ValueError(
                f"{path}: the files end in different columns,"
                f" {format_name_list(sorted(targets))}; target=COLUMN says which one to predict"
            )
        resolved["target"] = targets.pop()
    notation = roles.notation.resolve_column_names(columns)
    return replace(roles, **{"group": None} | resolved, notation=notation)


def _assign_clients(
    path: Path, sheets: Sequence[Sheet], frame: Frame, client_column: str | int | None
) -> tuple[IntArray | None, tuple[str, ...]]:
    """Assign each row to a client, by the column `client_column`, or else by its file in a folder.

    `frame` holds the concatenated rows of `sheets`, the files at `path`. Rows with an empty client
    cell form one extra client.

    Returns:
        The client index of each row, and the client names; (None, ("",)) for a single file without
        a client column.
    """
    import pandas as pd

    if client_column is None:
        file_clients, clients = map_files_to_clients(sheets)
        ids = np.repeat(file_clients, [len(sheet.frame) for sheet in sheets])
        return (ids, clients) if path.is_dir() else (None, ("",))
    ids, values = pd.factorize(frame[client_column], sort=True)
    names = [*column_to_strings(pd.Series(values))]
    if (ids < 0).any():
        ids[ids < 0] = len(names)
        names.append(UNNAMED_CLIENT)
    return ids.astype(np.int64), tuple(names)


def check_units_and_values(path: Path, rows: TableRows, input_columns: Sequence[str]) -> Notation:
    """Check the units of the target and inputs, and warn about suspicious values and columns.

    Returns:
        The user's missing-value codes and conversions, with the units found in the table.

    Raises:
        ValueError: Files have different units, or a column has words among its numbers.
    """
    used = dict.fromkeys([*input_columns, rows.target])
    roles = rows.roles
    units = resolve_column_units(rows.sheets, used)
    for sheet in rows.sheets:
        refuse_words_among_numbers(sheet, rows.frame, used.keys() - {*roles.keep})
        texts = [
            name
            for name in filter_column_names_by_dtype(sheet.frame, used, "O")
            if name not in roles.texts
        ]
        for line in describe_mixed_units(sheet, texts):
            log.warning("%s: %s", sheet.path, line)
    lines = describe_possible_missing_codes(rows.frame, used)
    if rows.client_ids is not None:
        lines += list_client_column_warnings(
            rows.frame, [rows.target, *input_columns], rows.client_ids, rows.client_names
        )
    else:
        lines += [
            f"the column {name} seems to name the clients, but is not used to assign rows to"
            f" clients; give dataset.client={name}"
            for name in rows.frame
            if _CLIENT_COLUMN_NAME.fullmatch(name) and name not in (rows.target, roles.group)
        ]
    for name in filter_column_names_by_dtype(rows.frame, input_columns, "O"):
        cells = rows.frame[name]
        if cells.iloc[:1].isna().all() or str(cells.iloc[0]).lower() in SPLIT_BY_NAME:
            values = {str(value).lower() for value in cells.dropna().unique()}
            if values & {*SPLIT_NAMES["train"]} and len(values) > 1 and values <= {*SPLIT_BY_NAME}:
                lines.append(
                    f"the column {name} seems to name the splits, but it is an input, and its test"
                    " rows are trained on; drop it, and give these rows as dataset.test"
                )
    for line in lines:
        log.warning("%s: %s", path, line)
    return replace(roles.notation, units=units)
