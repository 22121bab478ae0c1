"""Public knowledge about a table's columns, used instead of statistics of its private rows."""

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Literal

from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.inputs import Category, ColumnRule, Range
from fedlocal.data.tables.notation import Notation
from fedlocal.data.tables.preparation import Preparation
from fedlocal.data.tables.rows import TableRows
from fedlocal.data.tables.schema_check import find_schema_warnings
from fedlocal.data.tables.sheets import add_location_to_cell_errors
from fedlocal.data.tables.target import Target
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_GLOB_CHARACTER = re.compile(r"[*?[]")
_NO_TARGET_MESSAGE = 'there is no "target"; add "target": {"outcome": ["no", "yes"]}'


@dataclass(frozen=True)
class PublicKnowledge:
    """Publicly known ranges, categories and classes, which replace statistics of private rows.

    They come from a JSON file that a user has written, or that a run on other data has stored.

    Attributes:
        name: Name of the file, for messages.
        columns: The scaling or the categories of each input column; a name may be a pattern such as
            `pixel*`.
        target: Column to predict; None if the file names none, as for a built-in dataset.
        empty: Columns that the file lists without a range or categories.
        learnt: Names of the statistics that were fitted on the table `source`; empty if the user
            wrote the file.
        source: The table that these statistics come from.
        notation: Codes for missing values, and units.
        marked: Columns with a missing-value indicator.
        group: Grouping column; a machine's splits keep rows with the same value together.
    """

    name: str
    columns: tuple[ColumnRule, ...]
    target: Target | None = None
    empty: tuple[str, ...] = ()
    learnt: tuple[str, ...] = ()
    source: str = ""
    notation: Notation = field(default_factory=Notation)
    marked: tuple[str, ...] = ()
    group: str | Literal[False] | None = None

    @property
    def text_columns(self) -> list[str]:
        """Names of the columns with categories."""
        return [column.name for column in self.columns if isinstance(column, Category)]

    def require_target(self, requested: str | int | None = None) -> Target:
        """Return the file's target, checking it against the user's `target` setting, if any.

        Raises:
            ValueError: The file has no target, or the user has set a different target.
        """
        if self.target is None:
            raise ValueError(f"{self.name}: {_NO_TARGET_MESSAGE}")
        name = self.target.name
        if isinstance(requested, str) and requested.casefold() != name.casefold():
            raise ValueError(f"{self.name}: the target is {name}, but you set target={requested}")
        return self.target

    def to_preparation(self) -> Preparation:
        """Build the preprocessing from this file alone, for a table that is on another machine."""
        preparation = Preparation(self.require_target(), self.columns, {}, self.name)
        return replace(preparation, notation=self.notation, marked=self.marked, group=self.group)

    def build_preparation(
        self, path: Path, names: Sequence[str], candidates: Sequence[str], indicators: bool = False
    ) -> Preparation:
        """Build a table's preprocessing from public knowledge, without reading its rows.

        Args:
            path: The table.
            names: Its columns.
            candidates: Candidate input columns.
            indicators: Whether to add a missing-value indicator for every numeric column.

        Raises:
            ValueError: The file names a column that the table lacks, or none that is an input.
        """
        rules: dict[str, ColumnRule] = {}
        present = dict.fromkeys(names)
        may_be_input = {*candidates}
        named = {column.name for column in self.columns}
        unstated = [name for name in present if name not in named]
        for column in self.columns:
            for name in self._match_columns(path, column.name, present, unstated):
                rules.setdefault(name, replace(column, name=name))
        inputs = {name: column for name, column in rules.items() if name in may_be_input}
        if not inputs:
            raise ValueError(
                f'{self.name}: describes none of the possible input columns; fill in "columns":'
                ' {"age": [0, 100], "sex": ["f", "m"]}'
            )
        left_out = {name: f"not in {self.name}" for name in candidates if name not in inputs}
        left_out |= {name: f"empty in {self.name}" for name in self.empty if name in left_out}
        indicator_names = {"*"} if indicators else {*self.marked}
        patterns = [each for each in indicator_names if _GLOB_CHARACTER.search(each)]
        numeric_columns = [
            name for name, column in inputs.items() if not isinstance(column, Category)
        ]
        marked = [
            name
            for name in numeric_columns
            if name in indicator_names or any(fnmatchcase(name, each) for each in patterns)
        ]
        return Preparation(
            self.require_target(),
            tuple(inputs.values()),
            left_out,
            path.name,
            self._find_leaked_statistics(path),
            self.notation,
            tuple(marked),
            self.group,
        )

    def check_rows(self, path: Path, rows: TableRows, preparation: Preparation) -> None:
        """Validate rows against the preprocessing; warn of clipped, unknown or imputed values.

        Raises:
            ValueError: An unknown class, text where the file states numbers, or another unit.
        """
        frame = rows.frame
        units = {k: v for entry in rows.sheets for k, v in entry.units.items()}
        combined = rows.sheets[0]._replace(path=path, frame=frame, units=units)
        try:
            with add_location_to_cell_errors(rows.sheets):
                messages = find_schema_warnings(combined, preparation)
                preparation.target.encode(frame[preparation.target.name])
        except ValueError as error:
            raise ValueError(f"{error}; correct {self.name}, or these rows") from error
        for line in messages:
            log.warning("%s: %s, according to %s", path, line, self.name)
        filled = {
            column.name: (column.fill, int(frame[column.name].isna().sum()))
            for column in preparation.columns
            if isinstance(column, Range)
        }
        if any(count for _, count in filled.values()):
            entry = [f"{name} by {fill:g} ({n})" for name, (fill, n) in filled.items() if n]
            log.warning(
                '%s: missing values filled: %s; "fill" in %s sets the fill value',
                path,
                format_name_list(entry),
                self.name,
            )

    def _match_columns(
        self, path: Path, pattern: str, names: Collection[str], unstated: Sequence[str]
    ) -> list[str]:
        """Return the column with this name, or the `unstated` columns that match this pattern."""
        if pattern in names:
            return [pattern]
        if matches := [name for name in unstated if fnmatchcase(name, pattern)]:
            return matches
        raise ValueError(
            f"{path}: there is no column {pattern}{did_you_mean(pattern, names)}, which {self.name}"
            f" has; use the same name in both, or delete the column from {self.name}"
        )

    def _find_leaked_statistics(self, path: Path) -> tuple[str, ...]:
        """Return, with a warning, the statistics that this file took from the table at `path`."""
        if not self.learnt or path.name not in re.split(r", | \(", self.source):
            return ()
        log.warning(
            "%s was derived from %s, so it is not public knowledge; if that was another table of"
            ' this name, write "learnt": [] into it',
            self.name,
            path.name,
        )
        return self.learnt
