"""Check how well the fitted preprocessing suits test rows, a node's rows or rows to predict."""

import numpy as np

from fedlocal.data.tables.columns import Frame, column_to_floats, format_name_list
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.data.tables.fitting import Category, Number, Range
from fedlocal.data.tables.missing import COMMON_CODES, describe_possible_missing_codes
from fedlocal.data.tables.preparation import TRAINING_DATA_NAME, Preparation
from fedlocal.data.tables.sheets import add_location_to_cell_errors
from fedlocal.data.tables.units import (
    MAX_COMPARED_COLUMNS,
    describe_range_gap,
    estimate_p10_p90,
    format_range_warnings,
    resolve_unit,
)
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Distance from the training mean, in standard deviations, beyond which a value is an outlier.
OUTLIER_STDS = 4


def find_schema_warnings(sheet: Sheet, preprocessing: Preparation) -> list[str]:
    """Return warnings about where a new table does not fit an existing preprocessing.

    The warnings cover unknown categories, values that will be clipped, unexpected units, and
    numeric ranges that do not overlap with those of the training data.

    Raises:
        ValueError: A column has a unit on only one side (new table or training data), and its
            ranges do not overlap, which suggests different units.
    """
    lines = []
    ranges = dict[str, str]()
    frame = sheet.frame
    for place, column in enumerate(preprocessing.columns):
        name = column.name
        if isinstance(column, Category) and (cells := column.find_unknown_values(frame[name])):
            values = format_name_list(dict.fromkeys(cells))
            lines.append(
                f"the column {name} has the unknown categories {values} in {len(cells)} rows"
            )
        if isinstance(column, Range) and (count := column.count_out_of_bounds(frame[name])):
            bounds = f"{column.low:g} to {column.high:g}"
            lines.append(f"{name} is outside {bounds} in {count} rows, and is clipped")
        if isinstance(column, Number) and place < MAX_COMPARED_COLUMNS:
            if column.usual and name in sheet.units and name not in preprocessing.notation.units:
                lines.append(
                    f"{name} is in {sheet.units[name]}, and has no unit in {TRAINING_DATA_NAME}"
                )
            train_unit = preprocessing.notation.units.get(name, "")
            ranges[name] = _describe_disjoint_ranges(sheet, column, train_unit)
    return [*lines, *format_range_warnings(ranges)]


def _describe_disjoint_ranges(sheet: Sheet, column: Number, train_unit: str) -> str:
    """Describe how a column's values in a new table miss the training range; "" if they overlap.

    Args:
        sheet: The new table, such as test rows or rows to predict.
        column: The column's fitted preprocessing, with its typical range in the training data.
        train_unit: The column's unit in the training data; "" for none.

    Raises:
        ValueError: The column seems to be in another unit than in the training data.
    """
    values = column_to_floats(sheet.frame[column.name])
    file = str(sheet.path)
    spans = {TRAINING_DATA_NAME: column.usual, file: estimate_p10_p90(values)}
    if spans[file] is not None:
        resolve_unit(
            column.name,
            {TRAINING_DATA_NAME: train_unit, file: sheet.units.get(column.name, "")},
            spans.get,
        )
    elif (outliers := values[abs(values - column.mean) > OUTLIER_STDS * column.scale]).size:
        # The rows are too few for a range.
        spans[file] = [outliers.max()] * 2 if outliers.max() > column.mean else [outliers.min()] * 2
    return describe_range_gap(spans)


def _describe_suspected_missing_codes(
    frame: Frame, column: Number, train_frame: Frame | None
) -> list[str]:
    """Return warnings about likely missing-value codes that lie far from the training values.

    Args:
        frame: The new rows to check for codes such as -999.
        column: The numeric column's fitted preprocessing, with its training mean and scale.
        train_frame: The training rows, if available; a code near their values is not reported.
    """
    values = column_to_floats(frame[column.name])
    is_code = np.isin(values, COMMON_CODES) & (
        abs(values - column.mean) > OUTLIER_STDS * column.scale
    )
    if (
        not is_code.any()
        or estimate_p10_p90(values) is None
        or describe_possible_missing_codes(frame, [column.name])
    ):
        return []
    ordinary = values[~is_code]
    if train_frame is not None:
        ordinary = np.r_[ordinary, column_to_floats(train_frame[column.name])]
    return [
        f"far from {TRAINING_DATA_NAME}: {column.name} has {code:.10g} in"
        f" {(values == code).sum()} rows; if it means a missing value, leave these cells empty"
        for code in np.unique(values[is_code])
        # The end of a long tail has neighbors.
        if not (abs(ordinary - code) <= OUTLIER_STDS / 2 * column.scale).any()
    ]


def log_schema_warnings(
    sheet: Sheet, preprocessing: Preparation, train_frame: Frame | None = None
) -> None:
    """Log warnings about where a new table does not fit an existing preprocessing.

    They cover unknown categories, clipped values, unusual ranges, rows that the parser has omitted,
    and suspected missing-value codes.

    Args:
        sheet: The table.
        preprocessing: The fitted preprocessing.
        train_frame: The training rows, if they are available.
    """
    with add_location_to_cell_errors([sheet]):
        lines = find_schema_warnings(sheet, preprocessing)
    for column in preprocessing.columns[:MAX_COMPARED_COLUMNS]:
        if isinstance(column, Number) and column.usual:
            lines += _describe_suspected_missing_codes(sheet.frame, column, train_frame)
    lines += [note for note in sheet.notes.split(", ") if "left out" in note]
    lines += describe_possible_missing_codes(
        sheet.frame, [column.name for column in preprocessing.columns]
    )
    for line in lines:
        log.warning("%s: %s", sheet.path, line)
