"""Public knowledge about a table's columns, used instead of statistics of its private rows.

Its file is written by hand, or is the `preparation.json` of a run on other data:

    {"columns": {"age": [0, 100], "sex": ["f", "m"]}, "target": {"outcome": ["no", "yes"]}}
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from math import isfinite
from pathlib import Path
from typing import Any, Literal
from unicodedata import normalize

from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.fitting import Category, ColumnRule, Number, Range, Target
from fedlocal.data.tables.missing import Notation
from fedlocal.data.tables.preparation import (
    Preparation,
    find_schema_warnings,
    parse_table_preprocessing,
)
from fedlocal.data.tables.rows import TableRows
from fedlocal.data.tables.sheets import add_location_to_cell_errors
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.files.reading import read_text, wrap_parse_errors
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_GLOB_CHARACTER = re.compile(r"[*?[]")

KEYS = ("columns", "target", "about")
_COLUMN_ADVICE = (
    'give the smallest and the largest value, [0, 100], or categories, ["f", "m"], or'
    ' {"mean": 50, "scale": 10}'
)
_TARGET_ADVICE = 'give its classes, ["no", "yes"], or for numbers {"low": 0, "high": 100}'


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
            raise ValueError(
                f'{self.name}: there is no "target"; add "target": {{"outcome": ["no", "yes"]}}'
            )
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
            pattern = column.name
            if pattern in present:
                matches = [pattern]
            else:
                matches = [name for name in unstated if fnmatchcase(name, pattern)]
            if not matches:
                raise ValueError(
                    f"{path}: there is no column {pattern}{did_you_mean(pattern, present)}, which"
                    f" {self.name} has; use the same name in both, or delete the column from"
                    f" {self.name}"
                )
            for name in matches:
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
        target = self.require_target()
        leaked = ()
        if self.learnt and path.name in re.split(r", | \(", self.source):
            leaked = self.learnt
            log.warning(
                "%s was derived from %s, so it is not public knowledge; if that was another table"
                ' of this name, write "learnt": [] into it',
                self.name,
                path.name,
            )
        columns = tuple(inputs.values())
        return Preparation(
            target, columns, left_out, path.name, leaked, self.notation, tuple(marked), self.group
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


def read_public_column_metadata(
    source: str | Path | Mapping[str, Any], task: str = "auto"
) -> PublicKnowledge:
    """Read a table's publicly known column ranges, categories and classes from JSON.

    Args:
        source: A JSON file, or its content.
        task: "classes" or "numbers" if the user sets the type of the target.

    Raises:
        FileNotFoundError: No such file.
        ValueError: Invalid content; the message names the key and the fix.
    """
    name = "preparation"
    content = source
    if isinstance(source, str) and source.lstrip().startswith("{"):
        with wrap_parse_errors(Path("dataset.preparation"), "JSON"):
            content = json.loads(source)
    elif not isinstance(source, Mapping):
        path = Path(source).expanduser()
        name = str(path)
        text = read_text(path)
        with wrap_parse_errors(path, "JSON"):
            content = json.loads(text, object_pairs_hook=_build_unique_key_dict)
    if not isinstance(content, Mapping) or not content.get("columns"):
        raise ValueError(f'{name}: needs "columns": {{"age": [0, 100], "sex": ["f", "m"]}}')
    if "format" in content:
        # A run has fitted this file. Reset the diagnostics, which describe that run's rows.
        fitted = parse_table_preprocessing(Path(name), content)
        rules = tuple(
            replace(one, missing=0, merged=False, unique=False) if isinstance(one, Number) else one
            for one in fitted.columns
        )
        return PublicKnowledge(
            name,
            rules,
            fitted.target,
            (),
            fitted.learnt,
            fitted.source,
            fitted.notation,
            fitted.marked,
        )
    for key in content:
        if key not in KEYS:
            raise ValueError(
                f"{name}: there is no key {key}{did_you_mean(key, KEYS)}; give columns and target"
            )
    entries = _normalize_column_section(name, "columns", content["columns"])
    columns = {
        key: _parse_column(f"{name}, columns.{key}", key, spec) for key, spec in entries.items()
    }
    specs = {key: spec for key, spec in entries.items() if isinstance(spec, Mapping)}
    units = {key: str(spec["unit"]) for key, spec in specs.items() if "unit" in spec}
    return PublicKnowledge(
        name,
        tuple(column for column in columns.values() if column is not None),
        _parse_target(name, content["target"], task) if "target" in content else None,
        tuple(key for key, column in columns.items() if column is None),
        notation=Notation(units=units),
    )


def _build_unique_key_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a dict from JSON pairs; raise ValueError for a duplicate key."""
    result: dict[str, Any] = {}
    for name, value in pairs:
        if name in result:
            raise ValueError(f"{name} appears twice")
        result[name] = value
    return result


def _normalize_column_section(file_name: str, key: str, section: Any) -> dict[str, Any]:
    """Return a JSON section's entries by column name, in NFC and with whitespace collapsed."""
    if not isinstance(section, Mapping):
        raise ValueError(
            f'{file_name}: {key} must be {{"NAME": [...]}}, got {json.dumps(section)[:40]}'
        )
    return {" ".join(normalize("NFC", str(each)).split()): spec for each, spec in section.items()}


def _parse_column(location: str, name: str, spec: Any) -> ColumnRule | None:
    """Parse a column's JSON entry into its range, scaling or categories; None if it is empty.

    `location` names the file and the key in error messages.
    """
    if spec in ([], None):
        return None
    if isinstance(spec, Mapping):
        if "values" not in spec:
            return _parse_numeric_rule(location, name, spec, _COLUMN_ADVICE)
        spec = spec["values"]
    elif _is_finite_number_list(spec) and len(spec) == 2:
        return _parse_numeric_rule(
            location, name, {"low": spec[0], "high": spec[1]}, _COLUMN_ADVICE
        )
    elif _is_quoted_range(spec):
        raise ValueError(
            f"{location}: {json.dumps(spec)} are two texts; a range has no quotes, and two"
            f' categories are {{"values": {json.dumps(spec)}}}'
        )
    values = _parse_categories(location, spec, _COLUMN_ADVICE)
    known = [value for value in values if value is not None]
    if not known or (_is_finite_number_list(spec) and len(spec) == 1):
        raise ValueError(f"{location}: {json.dumps(spec)} is incomplete; {_COLUMN_ADVICE}")
    # A missing value is the last one.
    return Category(name, (*known, *([None] if None in values else [])))


def _parse_target(file_name: str, section: Any, task: str) -> Target:
    """Parse the file's `target` entry into classes or a regression scale."""
    entries = _normalize_column_section(file_name, "target", section)
    if len(entries) != 1:
        raise ValueError(
            f"{file_name}: target must name one column, got {format_name_list(entries) or 'none'}"
        )
    ((column, spec),) = entries.items()
    location = f"{file_name}, target.{column}"
    if task == "numbers" and _is_finite_number_list(spec) and len(spec) == 2:
        spec = {"low": spec[0], "high": spec[1]}
    if isinstance(spec, Mapping) != (task == "numbers") and task != "auto":
        raise ValueError(
            f"{location}: {json.dumps(spec)}, but you set task={task}; {_TARGET_ADVICE}"
        )
    if isinstance(spec, Mapping):
        rule = _parse_numeric_rule(location, column, spec, _TARGET_ADVICE)
        if isinstance(rule, Number):
            return Target(column, None, rule.mean, rule.scale)
        return Target(column, None, (rule.low + rule.high) / 2, (rule.high - rule.low) / 2)
    classes = _parse_categories(location, spec, _TARGET_ADVICE)
    known = tuple(each for each in classes if each is not None)
    if len(known) < 2 or len(known) < len(classes):
        raise ValueError(
            f"{location}: {json.dumps(spec)} has fewer than two classes; {_TARGET_ADVICE}"
        )
    return Target(column, known)


def _parse_numeric_rule(
    location: str, name: str, spec: Mapping[str, Any], advice: str
) -> Range | Number:
    """Parse {low, high} into a `Range`, or {mean, scale} into a `Number`.

    An optional `fill` replaces missing cells. `advice` is the remedy for an entry of neither form.
    """
    keys = {*spec} - {"fill", "unit"}
    values = [spec[key] for key in spec if key != "unit"]
    if keys not in ({"low", "high"}, {"mean", "scale"}) or not _is_finite_number_list(values):
        raise ValueError(f"{location}: cannot read {json.dumps(dict(spec))}; {advice}")
    if keys == {"mean", "scale"}:
        if spec["scale"] <= 0:
            raise ValueError(f"{location}: scale must be above 0, got {spec['scale']}")
        fill = spec.get("fill", spec["mean"])
        return Number(name, float(fill), float(spec["mean"]), float(spec["scale"]))
    low = float(spec["low"])
    high = float(spec["high"])
    fill = float(spec.get("fill", (low + high) / 2))
    if not low < high or not low <= fill <= high:
        raise ValueError(
            f"{location}: the smallest value comes first, then a larger one, with fill between"
            f" them; got {json.dumps(dict(spec))}"
        )
    return Range(name, low, high, fill)


def _is_finite_number_list(value: Any) -> bool:
    """Return whether a value is a list or tuple of finite numbers."""
    return isinstance(value, list | tuple) and all(
        isinstance(each, int | float) and isfinite(each) for each in value
    )


def _is_quoted_range(value: Any) -> bool:
    """Return whether a value looks like a numeric range quoted by mistake, such as ["0", "100"].

    The second number must exceed the first by more than 1, since ["0", "1"] are likely categories.
    """
    if not isinstance(value, list | tuple) or [*map(type, value)] != [str, str]:
        return False
    try:
        return float(value[1]) - float(value[0]) > 1
    except ValueError:
        return False


def _parse_categories(location: str, values: Any, advice: str) -> list[str | None]:
    """Validate a JSON list of categories, and convert them to text; None means a missing value."""
    is_flat_list = isinstance(values, list | tuple) and all(
        each is None or isinstance(each, str | int | float) for each in values
    )
    if not is_flat_list:
        raise ValueError(f"{location}: cannot read {json.dumps(values)[:80]}; {advice}")
    # As in a table's cells, 1.0 becomes "1".
    plain = [
        int(each) if isinstance(each, float) and each.is_integer() else each for each in values
    ]
    texts = [None if each is None else normalize("NFC", str(each)).strip() for each in plain]
    if len({*texts}) < len(texts):
        raise ValueError(f"{location}: names a value twice, got {json.dumps(values)[:80]}")
    return texts
