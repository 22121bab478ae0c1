"""A table's notation: its codes for missing values, such as -999, and its unit conversions."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import (
    Frame,
    filter_column_names_by_dtype,
    format_name_list,
    iterate_numeric_blocks,
    map_case_variants,
    match_columns,
    resolve_column_selectors,
    with_columns,
)
from fedlocal.data.tables.files.cells import parse_cell, parse_text_column
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.data.tables.units import (
    convert_units,
    is_conversion_applicable,
    is_same_unit,
    parse_conversion,
    sample_evenly,
)
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Numbers that forms and programs write for "unknown", "refused" and "not asked".
_LONG_CODES = [n for k in range(3, 10) for n in (10**k - 1, 10**k - 2, 10**k - 3, 10**k // 9 * 8)]
_UNSIGNED_CODES = (
    9,
    99,
    98,
    97,
    88,
    77,
    99.9,
    999.9,
    9999.9,
    99.99,
    999.99,
    777,
    7777,
    *_LONG_CODES,
)
COMMON_CODES = np.array(
    [-1, -7, -8, *_UNSIGNED_CODES, *(-code for code in _UNSIGNED_CODES)], dtype=np.float64
)


# A column with at most this many values loses nothing if they are read as categories.
_FEW_VALUES = 10


@dataclass(frozen=True)
class Notation:
    """The notation of a table's values: missing-value codes, units and unit conversions.

    Attributes:
        missing: Codes, as `COLUMN:VALUE`.
        conversions: Equations such as `weight: 1 lb = 0.4536 kg`.
        units: Unit of each column that has one, after the conversions.
    """

    missing: tuple[str, ...] = ()
    conversions: tuple[str, ...] = ()
    units: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def from_settings(cls, missing: Any = (), conversions: Any = (), units: Any = ()) -> Notation:
        """Build a notation from the user's settings or from stored fields.

        Raises:
            ValueError: A conversion that cannot be read.
        """
        if isinstance(conversions, Mapping):
            conversions = [f"{name}: {text}" for name, text in conversions.items()]
        texts = (conversions,) if isinstance(conversions, str) else (*map(str, conversions or ()),)
        for text in texts:
            parse_conversion(text)
        return cls(_parse_missing_codes(missing), texts, dict(units))

    def __or__(self, other: Notation) -> Notation:
        """Return the union of two notations."""
        missing = tuple(dict.fromkeys(self.missing + other.missing))
        conversions = tuple(dict.fromkeys(self.conversions + other.conversions))
        return Notation(missing, conversions, {**self.units, **other.units})

    def resolve_column_names(self, columns: list[str]) -> Notation:
        """Return a copy whose column names are spelled as in the table's `columns`.

        Raises:
            ValueError: It names a column that is not among these columns.
        """

        def resolve_entry(setting: str, name: str, rest: str) -> str:
            found = resolve_column_selectors(columns, name.strip(), setting)
            return f"{name if {*name} & {*'*?['} else found[0]}:{rest}"

        missing = tuple(resolve_entry("missing", *code.split(":", 1)) for code in self.missing)
        conversions = tuple(
            resolve_entry("units", *text.rsplit(":", 1)) for text in self.conversions
        )
        return replace(self, missing=missing, conversions=conversions)

    def apply_to_sheet(
        self,
        sheet: Sheet,
        columns: Collection[str],
        texts: Collection[str] = (),
        names: Collection[Any] = (),
    ) -> Sheet:
        """Mask the missing-value codes and convert the units in these columns of a table.

        Args:
            sheet: The table; it may lack some of the columns.
            columns: Inputs, target and date.
            texts: Columns that stay text.
            names: Client and group columns, in which only codes given for that column apply.
        """
        present = [name for name in columns if name in sheet.frame] if self != Notation() else []
        if self.missing:
            sheet = _replace_missing_codes_with_nan(sheet, self.missing, present, texts)
            name_columns = [name for name in names if name in sheet.frame and name not in present]
            sheet = _replace_missing_codes_with_nan(
                sheet, [c for c in self.missing if c[:2] != "*:"], name_columns, name_columns
            )
        if self.conversions:
            numbers = [name for name in present if name not in texts]
            sheet = convert_units(sheet, self.conversions, numbers)
        return sheet

    def describe_unused_settings(
        self, sheets: Sequence[Sheet], columns: Collection[str]
    ) -> list[str]:
        """Return a warning about the codes and conversions that match no cell, if any."""
        parts = {code.removeprefix("*:"): Notation((code,)) for code in self.missing}
        parts |= {text: Notation((), (text,)) for text in self.conversions}
        # One conversion may lead to the next.
        target_units = [parse_conversion(text).unit for text in self.conversions]
        unmatched = [
            setting
            for setting, part in parts.items()
            if not any(
                is_same_unit(parse_conversion(text).source, u)
                for text in part.conversions
                for u in target_units
            )
            and not any(part._has_matching_cell(sheet, columns) for sheet in sheets)
        ]
        if not unmatched:
            return []
        return [
            f"these settings match no cell, so they have no effect: {format_name_list(unmatched)}"
        ]

    def _has_matching_cell(self, sheet: Sheet, columns: Collection[str]) -> bool:
        """Return whether this notation's single code or conversion matches any cell."""
        if self.missing:
            return self.apply_to_sheet(sheet, columns).frame is not sheet.frame
        return is_conversion_applicable(sheet, parse_conversion(self.conversions[0]), columns)

    def summarize_settings(self) -> dict[str, list[str]]:
        """Return the codes and conversions for the log, under a heading for each kind."""
        codes = [code.removeprefix("*:").replace(":", " ", 1) for code in self.missing]
        return {"counted as missing": codes, "converted": [*self.conversions]}


def _parse_missing_codes(codes: Any) -> tuple[str, ...]:
    """Normalize the user's missing-value codes to `COLUMN:VALUE`, with `*` for all columns.

    >>> _parse_missing_codes([-999, "chol: 0"]), _parse_missing_codes({"age": [-1, 999]})
    (('*:-999', 'chol:0'), ('age:-1', 'age:999'))
    """
    if isinstance(codes, Mapping):
        return tuple(f"{name}:{value}" for name in codes for value in _as_collection(codes[name]))
    texts = [str(each) if ":" in str(each) else f"*:{each}" for each in _as_collection(codes)]
    return tuple(":".join(part.strip() for part in text.split(":", 1)) for text in texts)


def _as_collection(value: Any) -> Collection[Any]:
    """Wrap a scalar or string in a list; None becomes empty, and a collection is unchanged."""
    if isinstance(value, Collection) and not isinstance(value, str):
        return value
    return () if value is None else [value]


def _replace_missing_codes_with_nan(
    sheet: Sheet, codes: Sequence[str], columns: Collection[str], text_columns: Collection[str]
) -> Sheet:
    """Return the table with missing-value codes, such as -999, replaced by NaN.

    The `codes` have the form `COLUMN:VALUE`, and apply only in `columns`. A column becomes numeric
    if only numbers remain, unless it is among the `text_columns`.
    """
    codes_by_column = dict[str, set[Any]]()
    changed = {}
    units = {**sheet.units}
    for pattern, value in (code.split(":", 1) for code in codes):
        for name in match_columns(columns, pattern):
            codes_by_column.setdefault(name, set()).add(parse_cell(value))
    for name, values in codes_by_column.items():
        column = sheet.frame[name]
        if column.dtype.kind == "b":
            continue
        matches = numbers = [value for value in values if not isinstance(value, str)]
        if column.dtype.kind not in "if":
            # A unit may follow the number.
            matches = [
                cell
                for cell in column.dropna().unique()
                if parse_cell(str(cell).split(" ")[0]) in numbers or parse_cell(str(cell)) in values
            ]
        coded = column.isin(matches)
        if coded.any():
            changed[name] = column.mask(coded)
            if column.dtype.kind not in "if" and name not in text_columns:
                changed[name], unit = parse_text_column(changed[name], sheet.layout.get("decimal"))
                if unit:
                    units[name] = unit
    frame = with_columns(sheet.frame, changed)
    non_numeric = {
        name: cells
        for name, cells in sheet.non_numeric.items()
        if frame[name].dtype.kind not in "bif"
    }
    return sheet._replace(frame=frame, units=units, non_numeric=non_numeric)


def refuse_words_among_numbers(sheet: Sheet, frame: Frame, columns: Collection[str]) -> None:
    """Raise ValueError if words keep one of these columns of a file from being read as numbers.

    `frame` has the rows of all files. A column with a few repeated values there is categorical.
    """
    for name, cells in sheet.non_numeric.items():
        if name in columns and frame[name].nunique() > min(_FEW_VALUES, len(frame) // 2):
            raise ValueError(
                f"{sheet.path}: the column {name} has numbers, and {cells}. A column of categories"
                " belongs in dataset.keep, and an unused one in dataset.drop"
            )


def describe_possible_missing_codes(frame: Frame, columns: Collection[str]) -> list[str]:
    """Return a warning about outliers that may be missing-value codes, if there are any."""
    if not len(frame):
        return []
    # Codes come in families: -9, -8, -7.
    family = COMMON_CODES[abs(COMMON_CODES) > 8.5]
    suspects = []
    numeric_columns = filter_column_names_by_dtype(frame, columns, "if")
    for names, block in iterate_numeric_blocks(frame, numeric_columns):
        # `block` is [columns, n], with NaN for empty cells.
        extremes = np.column_stack([np.fmin.reduce(block, axis=1), np.fmax.reduce(block, axis=1)])
        for place, end in np.argwhere(np.isin(extremes, COMMON_CODES)).tolist():
            extreme = extremes[place, end]
            sample = sample_evenly(block[place])
            rest = np.unique(sample[~np.isin(sample, [extreme, *family]) & ~np.isnan(sample)])
            if len(rest) < 2:
                continue
            is_far = max(rest[0] - extreme, extreme - rest[-1]) > rest[-1] - rest[0]
            is_only_negative = extreme < 0 <= rest[0] and rest[-1] > 1
            count = int(np.count_nonzero(block[place] == extreme))
            if (is_far or is_only_negative) and (count > 1 or abs(extreme) > 100):
                suspects.append((names[place], float(extreme), count))
    if not suspects:
        return []
    cases = format_name_list(
        [f"{name} has {value:.10g} in {count} rows" for name, value, count in suspects]
    )
    name, value, _ = suspects[0]
    setting = quote_argument(f"dataset.missing=[{name}:{value:.10g}]")
    return [
        f"far from all other values: {cases}; if it means a missing value, set"
        f" {setting}, or [{value:.10g}] for all columns"
    ]


def match_column_case(sheet: Sheet, expected_names: Collection[str]) -> Sheet:
    """Rename the columns that match `expected_names` except for letter case, with a warning."""
    names = map_case_variants([*sheet.frame.columns], expected_names)
    if not names:
        return sheet
    renamed = format_name_list([f"{name} for {other}" for name, other in names.items()])
    log.warning(
        "%s: columns with the expected names in another letter case are used: %s",
        sheet.path,
        renamed,
    )
    return sheet._replace(
        frame=sheet.frame.rename(columns=names),
        units={names.get(name, name): unit for name, unit in sheet.units.items()},
        non_numeric={names.get(name, name): cells for name, cells in sheet.non_numeric.items()},
    )
