"""A table's missing-value codes and unit conversions, which also apply to new rows."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from fedlocal.data.tables.columns import (
    format_name_list,
    map_case_variants,
    resolve_column_selectors,
)
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.data.tables.missing import parse_missing_codes, replace_missing_codes_with_nan
from fedlocal.data.tables.units import (
    convert_units,
    is_conversion_applicable,
    is_same_unit,
    parse_conversion,
)
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


@dataclass(frozen=True)
class Notation:
    """How a table writes its values: missing-value codes, units and unit conversions.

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
        return cls(parse_missing_codes(missing), texts, dict(units))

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
            sheet = replace_missing_codes_with_nan(sheet, self.missing, present, texts)
            name_columns = [name for name in names if name in sheet.frame and name not in present]
            sheet = replace_missing_codes_with_nan(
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
