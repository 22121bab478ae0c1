"""Check that each column has one unit and one form in all clients' files, and convert units.

Different ranges may be different units or non-IID data, so they are only reported.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.columns import (
    Column,
    Frame,
    column_to_floats,
    column_to_strings,
    filter_column_names_by_dtype,
    format_name_list,
    iterate_numeric_blocks,
    match_columns,
    with_columns,
)
from fedlocal.data.tables.files.cells import parse_text_column
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.machine.systems import quote_argument

# A number as a table writes it, with a currency sign before it or a unit after it.
_NUMBER_WITH_UNIT = re.compile(
    r"(?P<before>[$\u20ac\xa3\xa5]?)\s*(?P<number>[-+]?[\d.,']*\d)\s*(?P<after>.*)"
)
_SIDE = r"\s*([-+]?[\d.]+(?:e[-+]?\d+)?)\s*([^=,;]*?)\s*"
_EQUATION = re.compile(f"{_SIDE}={_SIDE}")

# Minimum and sufficient sample sizes for estimating a range.
FEW = 5
SAMPLE_SIZE = 10_000
# Maximum numbers of clients (the largest) and of columns (the first) to compare.
MAX_COMPARED_CLIENTS = 20
MAX_COMPARED_COLUMNS = 1000
# With this many values, the median's position in the typical range has a noise of about 0.02.
_MIN_SKEWNESS_SAMPLES = 1000
# Distributions have different shapes if these positions differ by more than this.
_SKEWNESS_TOLERANCE = 0.15

# A range of values: (low, high).
ValueRange = Sequence[float]


class Conversion(NamedTuple):
    """A linear unit conversion: converted = factor * value + shift.

    Attributes:
        columns: Name or glob pattern of the columns to convert.
        source: Unit to convert from.
        unit: Unit to convert to.
        factor: Multiplier.
        shift: Offset, for units with different zero points.
    """

    columns: str
    source: str
    unit: str
    factor: float
    shift: float


def parse_conversion(text: str) -> Conversion:
    """Parse one conversion equation, or two for units with different zero points.

    Raises:
        ValueError: The text cannot be parsed.

    >>> parse_conversion("fever: 32 F = 0 C, 212 F = 100 C")[:4]
    ('fever', 'F', 'C', 0.5555555555555556)
    """
    columns, _, equations = text.rpartition(":")
    matches = [_EQUATION.fullmatch(each) for each in re.split("[,;]", equations)]
    try:
        ((source, unit),) = {(each[2], each[4]) for each in matches if each}
        points = [(float(each[1]), float(each[3])) for each in matches if each]
        (a, b), (c, d) = points if len(points) > 1 else [(0.0, 0.0), *points]
        factor = (d - b) / (c - a)
    except ValueError, ZeroDivisionError:
        # The factor 0 fails the check below.
        source = unit = ""
        factor = a = b = 0
    if not (columns and all(matches) and factor > 0) or is_same_unit(source, unit):
        raise ValueError(
            f"units: cannot read {text!r}; write 'weight: 1 lb = 0.4536 kg', or with two points"
            " 'fever: 32 F = 0 C, 212 F = 100 C'"
        )
    return Conversion(columns.strip(), source, unit, factor, b - factor * a)


def is_same_unit(one: str, other: str) -> bool:
    """Return whether two spellings are one unit.

    >>> is_same_unit("mg/dL", "mg/dl"), is_same_unit("°C", "C")
    (True, True)
    >>> is_same_unit("lbs", "lb"), is_same_unit("ms", "m")
    (True, False)
    """
    # Capitals count in mega units and giga per liter.
    marked = (re.sub(r"^(M(?=I?U)|G(?=/[lL]))", r"\1!", unit).casefold() for unit in (one, other))
    one, other = (re.sub(r"[\s.\xb0]|(?<=\w\w)s$", "", unit) for unit in marked)
    return one == other


def convert_units(sheet: Sheet, conversions: Sequence[str], columns: Collection[str]) -> Sheet:
    """Apply conversions such as `weight: 1 lb = 0.4536 kg` to these columns of a table.

    Cells of one column may have different units. The column stays text unless all of its cells
    end up in the same unit.
    """
    rules = dict[str, list[Conversion]]()
    changed = {}
    units = {**sheet.units}
    for rule in map(parse_conversion, conversions):
        for name in match_columns(columns, rule.columns):
            rules.setdefault(name, []).append(rule)
    for name, column_rules in rules.items():
        column = sheet.frame[name]
        parts = _group_by_unit(column, units.get(name, ""), sheet.layout.get("decimal"))
        values = np.full(len(column), np.nan)
        final_units = list[str]()
        for unit, (rows, numbers) in parts.items():
            remaining = [*column_rules]
            while rule := next(
                (rule for rule in remaining if is_same_unit(rule.source, unit)), None
            ):
                remaining.remove(rule)
                numbers = rule.factor * numbers + rule.shift
                unit = rule.unit
            values[rows] = numbers
            final_units.append(unit)
        if final_units and all(is_same_unit(unit, final_units[0]) for unit in final_units):
            changed[name] = values
            units[name] = final_units[0]
    non_numeric = {name: cells for name, cells in sheet.non_numeric.items() if name not in changed}
    units = {name: unit for name, unit in units.items() if unit}
    return sheet._replace(
        frame=with_columns(sheet.frame, changed), units=units, non_numeric=non_numeric
    )


def is_conversion_applicable(
    sheet: Sheet, conversion: Conversion, columns: Collection[str]
) -> bool:
    """Return whether a column that matches a conversion's pattern has values in its source unit."""
    names = [name for name in match_columns(columns, conversion.columns) if name in sheet.frame]
    decimal = sheet.layout.get("decimal")
    units = (
        _group_by_unit(sheet.frame[name], sheet.units.get(name, ""), decimal) for name in names
    )
    return any(
        is_same_unit(conversion.source, unit) for column_units in units for unit in column_units
    )


def _group_by_unit(
    column: Column, default_unit: str, decimal: str | None
) -> dict[str, tuple[Any, Any]]:
    """Parse cells such as "5 kg" and "11 lb" into {unit: (row positions, values)}.

    A column that is already numeric has the `default_unit`. The result is empty if any cell cannot
    be parsed as a number.
    """
    if column.dtype.kind in "bif":
        return {default_unit: (slice(None), column_to_floats(column))}
    cells = (
        column_to_strings(column.reset_index(drop=True).dropna())
        .astype(object)
        .str.extract(f"^{_NUMBER_WITH_UNIT.pattern}$")
    )
    if cells.empty or cells["number"].hasnans:
        return {}
    numbers, _ = parse_text_column(cells["number"], decimal)
    if numbers.dtype.kind not in "if":
        return {}
    places = cells.groupby(cells["before"] + cells["after"]).groups
    return {str(unit): (rows, np.asarray(numbers[rows], float)) for unit, rows in places.items()}


def describe_mixed_units(sheet: Sheet, columns: Collection[str]) -> list[str]:
    """Return a warning for each text column whose cells are numbers in a few different units."""
    lines = []
    for name in columns:
        sample = sheet.frame[name].iloc[:: 1 + len(sheet.frame) // 1000].dropna().unique()
        cells = [_NUMBER_WITH_UNIT.fullmatch(str(cell)) for cell in sample]
        units = sorted({cell["before"] + cell["after"] for cell in cells if cell})
        # 1a and 2020Q1 are names.
        are_units = not any(re.search(r"\d[^\W\d](\d|$)", str(cell)) for cell in sample)
        are_units = are_units and all(
            re.fullmatch(r"([^\W\d]|[%\xb0$\u20ac\xa3\xa5])\S*|", u) for u in units
        )
        if all(cells) and are_units and 1 < len(units) <= len(cells) / 2:
            shown = format_name_list([unit or "none" for unit in units])
            lines.append(
                f"{name} is text, as it has the units {shown};"
                f" {_suggest_conversion(name, *units[:2])}"
            )
    return lines


def resolve_unit(
    name: str,
    units: Mapping[str, str],
    get_range: Callable[[str], ValueRange | None] = lambda _: None,
) -> str:
    """Return the unit that all tables must share for a column; "" if no table states one.

    Args:
        name: Name of the column.
        units: The column's unit in each table where it has numbers, keyed by a name for messages;
            "" for none.
        get_range: Returns the column's typical range in the table with a given name.

    Raises:
        ValueError: Two tables state different units. Also raised if one table states none and its
            range does not overlap with that of the first table that does.
    """
    first_table, first_unit = next(
        ((table, unit) for table, unit in units.items() if unit), ("", "")
    )
    for table, unit in sorted(units.items(), key=lambda each: not each[1]):
        if is_same_unit(unit, first_unit):
            continue
        value_range = None if unit else get_range(table)
        # One value in all rows is a code, in whatever unit.
        gap = ""
        if value_range and value_range[0] < value_range[1]:
            gap = describe_range_gap({table: value_range, first_table: get_range(first_table)})
        if unit or gap:
            statement = f"is in {unit}" if unit else "has no unit"
            raise ValueError(
                f"{name} {statement} in {table}, and is in {first_unit} in"
                f" {first_table}{f' ({gap})' * bool(gap)};"
                f" {_suggest_conversion(name, unit, first_unit)}"
            )
    return first_unit


def _suggest_conversion(column: str, from_unit: str, to_unit: str) -> str:
    """Suggest the `dataset.units` setting that converts a column between two units."""
    if not to_unit:
        from_unit, to_unit = to_unit, from_unit
    equation = " ".join(f"1 {from_unit} = FACTOR {to_unit}".split())
    setting = quote_argument(f'dataset.units=["{column}: {equation}"]')
    return f"to convert, set {setting}"


def sample_evenly(values: NDArray[Any]) -> NDArray[Any]:
    """Subsample the last axis with a constant stride, to roughly `SAMPLE_SIZE` values."""
    return values[..., :: max(1, values.shape[-1] // SAMPLE_SIZE)]


def get_p10_p90_of_sorted(sorted_values: FloatArray) -> FloatArray:
    """Return the 10th and 90th percentiles, [..., 2], of sorted values, [..., n].

    >>> get_p10_p90_of_sorted(np.arange(20.0))
    array([ 2., 17.])
    """
    end = sorted_values.shape[-1] // 10
    return sorted_values[..., [end, -1 - end]]


def estimate_p10_p90(values: FloatArray) -> ValueRange | None:
    """Estimate the 10th and 90th percentiles, ignoring NaN; None if there are too few values."""
    known = sample_evenly(values[~np.isnan(values)])
    return get_p10_p90_of_sorted(np.sort(known)).tolist() if len(known) >= FEW else None


def describe_range_gap(ranges: Mapping[str, ValueRange | None]) -> str:
    """Describe a gap between named (low, high) ranges for a warning; "" if there is no gap.

    The text names the two ranges on either side of the first gap. Such a gap between clients'
    values suggests that they use different units.

    >>> describe_range_gap({"a": (36, 39), "b": (97, 102), "c": (35, 38), "d": None})
    '36 to 39 in a, 97 to 102 in b'
    """
    ordered = sorted((tuple(span), name) for name, span in ranges.items() if span is not None)
    for k, (_, above) in enumerate(pairwise(ordered), start=1):
        below = max(ordered[:k], key=lambda each: each[0][1])
        if below[0][1] < above[0][0]:
            return ", ".join(f"{a:.4g} to {b:.4g} in {name}" for (a, b), name in (below, above))
    return ""


def list_client_column_warnings(
    frame: Frame, columns: Sequence[str], client_ids: IntArray, client_names: Sequence[str]
) -> list[str]:
    """Return warnings about columns whose ranges differ between clients.

    `client_ids` has the client of each row, [n], as an index of `client_names`.
    """
    by_size = np.argsort(-np.bincount(client_ids), kind="stable")
    largest: list[int] = by_size[:MAX_COMPARED_CLIENTS].tolist()
    rows = {
        client_names[k]: sample_evenly(np.flatnonzero(client_ids == k)) for k in sorted(largest)
    }
    ranges = dict[str, str]()
    numeric_columns = filter_column_names_by_dtype(frame, columns[:MAX_COMPARED_COLUMNS], "if")
    for block_names, block in iterate_numeric_blocks(frame, numeric_columns):
        for name, values in zip(block_names, block, strict=True):
            samples = {client: values[indices] for client, indices in rows.items()}
            gap = describe_range_gap({client: estimate_p10_p90(x) for client, x in samples.items()})
            if gap and not _differ_in_sign_and_skewness([*samples.values()]):
                ranges[name] = gap
    return format_range_warnings(ranges)


def _differ_in_sign_and_skewness(client_values: Sequence[FloatArray]) -> bool:
    """Return whether a column's distribution differs between clients in shape, not just in unit.

    This suppresses false warnings about mismatched units. A conversion factor preserves signs, and
    an offset, as between temperature scales, preserves skewness. So the result is True if the
    clients' values overlap but differ in both sign and skewness. It is False if a client has fewer
    than 1,000 values.
    """
    known = [values[np.isfinite(values)] for values in client_values]
    if min(map(len, known)) < _MIN_SKEWNESS_SAMPLES:
        return False
    quantiles = [np.quantile(values, (0, 0.1, 0.5, 0.9, 1)) for values in known]
    minimum, low, median, high, maximum = np.transpose(quantiles)
    if minimum.max() > maximum.min() or not low.min() < 0 < low.max() or (low == high).any():
        return False
    return bool(np.ptp((median - low) / (high - low)) > _SKEWNESS_TOLERANCE)


def format_range_warnings(range_gap_by_column: Mapping[str, str]) -> list[str]:
    """Return a warning about the columns with a text from `describe_range_gap`, if any."""
    cases = [f"{name} ({spans})" for name, spans in range_gap_by_column.items() if spans]
    heading = "ranges that do not overlap; are the units the same?"
    return [f"{heading} {format_name_list(cases)}"] if cases else []
