"""Fitted preprocessing: convert table rows to inputs, and model outputs back to labels.

A `Preparation` is fitted on training examples, or made of public knowledge. It is stored as JSON
when a run begins, and applied to any rows with the same columns. `log_schema_warnings` checks how
well it suits such rows: test rows, a node's rows or rows to predict.
"""

import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.metadata import Term
from fedlocal.data.tables.columns import Frame, column_to_floats, format_name_list
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.data.tables.fitting import (
    Category,
    ColumnRule,
    Number,
    Range,
    Target,
    column_rule_from_json,
    encode_columns,
)
from fedlocal.data.tables.missing import (
    COMMON_CODES,
    Notation,
    describe_possible_missing_codes,
    match_column_case,
)
from fedlocal.data.tables.sheets import (
    add_location_to_cell_errors,
    check_required_columns,
    frame_to_sheet,
)
from fedlocal.data.tables.units import (
    MAX_COMPARED_COLUMNS,
    describe_range_gap,
    estimate_p10_p90,
    format_range_warnings,
    resolve_unit,
)
from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.files.reading import FileRefused, read_json, wrap_parse_errors
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Name of the shared preprocessing file, which lies next to each machine's data.
COLUMNS_FILE = "columns.json"
# Maximum number of excluded columns that the log lists by name.
MAX_LISTED_REASONS = 40
TRAINING_DATA_NAME = "the training examples"

# Distance from the training mean, in standard deviations, beyond which a value is an outlier.
OUTLIER_STDS = 4


@dataclass(frozen=True)
class Preparation:
    """The fitted preprocessing that converts a table's rows to model inputs and targets.

    Attributes:
        target: Column to predict.
        columns: How each input column is imputed, scaled or one-hot encoded, in the order of the
            table or of the preprocessing file.
        left_out: Reason for each column that is not an input, and for rows that are dropped.
        source: The file, and how it was read.
        learnt: Names of the statistics that were computed from the rows without noise, which matter
            for privacy accounting.
        notation: Codes for missing values, and units.
        marked: Columns with a missing-value indicator; the indicators follow all other inputs.
        group: Grouping column, whose equal values stay together in every split. With None a site
            looks for one, and with False it does not.
        layouts: The parsing options of each file (encoding, separator, header), by file name.
    """

    target: Target
    columns: tuple[ColumnRule, ...]
    left_out: Mapping[str, str]
    source: str = ""
    learnt: tuple[str, ...] = ()
    notation: Notation = field(default_factory=Notation)
    marked: tuple[str, ...] = ()
    group: str | Literal[False] | None = None
    layouts: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    @cached_property
    def feature_names(self) -> list[str]:
        """Names of the inputs, [d]."""
        names = [feature for column in self.columns for feature in column.features]
        return names + [f"{name} missing" for name in self.marked]

    @property
    def terms(self) -> list[Term]:
        """The source column, category and scaling of each input feature, [d]."""
        terms = [term for column in self.columns for term in column.terms]
        return terms + [Term(f"{name} missing") for name in self.marked]

    @property
    def text_columns(self) -> list[str]:
        """Names of the categorical columns, whose cells are read as text."""
        return [column.name for column in self.columns if isinstance(column, Category)]

    def inputs(self, frame: Frame) -> NDArray[np.float32]:
        """Preprocess the raw rows of a data frame into model inputs, [n, d].

        Args:
            frame: The rows. Columns may be in any order, and columns that are not inputs are
                ignored.

        Raises:
            ValueError: A column is missing, has another unit, or text in place of numbers.
        """
        return self.encode_rows(self.adapt_sheet(self.wrap_frame(frame)).frame)

    def wrap_frame(self, frame: Frame) -> Sheet:
        """Wrap a user's data frame as a `Sheet`."""
        return frame_to_sheet(
            frame, {column.name for column in self.columns} - {*self.text_columns}
        )

    def adapt_sheet(self, sheet: Sheet, *extra_columns: str) -> Sheet:
        """Adapt a table to this preprocessing: column names, missing-value codes and units.

        `extra_columns` are needed in addition to the inputs, such as the target.

        Raises:
            ValueError: A column is missing, or has another unit.
        """
        names = [*(column.name for column in self.columns), *extra_columns]
        sheet = match_column_case(sheet, names)
        check_required_columns([sheet], names, f"{TRAINING_DATA_NAME} have")
        sheet = self.notation.apply_to_sheet(sheet, names, self.text_columns, [self.group or None])
        units = {name: sheet.units[name] for name in names if name in sheet.units}
        for name, unit in units.items():
            resolve_unit(
                name, {TRAINING_DATA_NAME: self.notation.units.get(name, ""), str(sheet.path): unit}
            )
        return sheet._replace(units=units)

    def encode_rows(self, frame: Frame) -> NDArray[np.float32]:
        """Encode rows as model inputs, [n, d]; `adapt_sheet` must have been applied to them."""
        return encode_columns(frame, self.columns, self.marked)

    def answers(self, outputs: FloatArray, index: Any = None) -> Frame:
        """Convert model outputs to a frame of predicted class names or unscaled target values.

        Args:
            outputs: Logits or log-probabilities, [n, classes], or one logit of the second class,
                [n, 1]; for numbers the scaled prediction, [n, 1].
            index: Index of the returned frame.

        Returns:
            The column of the target, as integers if all class names are integers; for
            classification also a column `probability of CLASS` for each class.
        """
        import pandas as pd

        if self.target.classes is None:
            values = outputs[:, 0] * self.target.scale + self.target.mean
            return pd.DataFrame({self.target.name: values}, index=index)
        return tabulate_class_predictions(outputs, self.target.classes, self.target.name, index)

    def to_json(self) -> str:
        """Return the preprocessing as text, which `from_json` reads."""
        stored = {"format": FORMAT} | {key: vars(self)[key] for key in self.__dataclass_fields__}
        return json.dumps(stored, indent=1, ensure_ascii=False, default=vars) + "\n"

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Preparation:
        """Return the preprocessing that `to_json` has stored."""
        classes = stored["target"]["classes"]
        columns = tuple(map(column_rule_from_json, stored["columns"]))
        class_names = None if classes is None else tuple(classes)
        target = Target(**stored["target"] | {"classes": class_names})
        return cls(
            target,
            columns,
            stored["left_out"],
            stored["source"],
            tuple(stored["learnt"]),
            Notation.from_settings(**stored["notation"]),
            tuple(stored["marked"]),
            stored["group"],
            stored["layouts"],
        )

    def lines(self) -> list[str]:
        """Return log lines on the target, the inputs, and what was left out, filled or encoded."""
        target = self.target
        numbers = [c for c in self.columns if isinstance(c, Number)]
        if target.classes is not None:
            kind = f"one of {len(target.classes)} classes ({format_name_list(target.classes)})"
        elif target.scale == 1:
            kind = "a number"
        else:
            kind = (
                f"a number, standardized for the loss as (value - {target.mean:.6g}) /"
                f" {target.scale:.6g}"
            )
        size = len(self.feature_names)
        count = len(self.columns)
        inputs = f"{size} input{'s' if size > 1 else ''}"
        if size != count:
            inputs += f" from {count} column{'s' if count > 1 else ''}"
        parts = self.notation.summarize_settings() | {
            "missing values filled by the median": [
                f"{each.name} ({each.missing})" for each in numbers if each.missing
            ],
            "missing values marked": self.marked,
            "categories encoded": [
                f"{each.name} ({len(each.values)})"
                for each in self.columns
                if isinstance(each, Category)
            ],
            "ranges": [
                f"{each.name} ({each.low:g} to {each.high:g})"
                for each in self.columns
                if isinstance(each, Range)
            ],
            "float32 cannot tell all values apart": [each.name for each in numbers if each.merged],
            "inputs without a repeated value, to drop if they are row identifiers": [
                each.name for each in numbers if each.unique
            ],
        }
        return [
            f"{self.source}: the target {target.name} is {kind}; {inputs}",
            *describe_excluded_columns_and_rows(self.left_out),
            *(f"{what}: {format_name_list(names)}" for what, names in parts.items() if names),
        ]


def describe_excluded_columns_and_rows(reasons: Mapping[str, str]) -> list[str]:
    """Return a log line that lists the excluded columns and rows with reasons; [] for none."""
    named = [f"{name} ({reason})" for name, reason in reasons.items()]
    return [f"left out: {format_name_list(named, MAX_LISTED_REASONS)}"] if named else []


def list_fitted_statistic_names(target: Target, columns: Collection[ColumnRule]) -> tuple[str, ...]:
    """Name the kinds of statistics that a fitted preprocessing has taken from the training rows.

    An example is "names of classes". Privacy accounting needs this list, since these statistics are
    computed without noise.
    """
    scaled = any(isinstance(each, Number) and each.scale != 1 for each in columns)
    usage = {
        "means, deviations and medians of numbers": scaled,
        "categories of texts": any(isinstance(each, Category) for each in columns),
        "names of classes": target.classes is not None,
        "mean and deviation of the target": target.classes is None and target.scale != 1,
        "the choice of columns": True,
    }
    return tuple(statistic for statistic, is_used in usage.items() if is_used)


def read_table_preprocessing(path: Path) -> Preparation:
    """Read a table's fitted preprocessing, a `Preparation`, from a JSON file.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: The file holds no preprocessing.
    """
    return parse_table_preprocessing(path, read_json(path))


def parse_table_preprocessing(path: Path, file_content: Mapping[str, Any]) -> Preparation:
    """Build a table's fitted preprocessing from `file_content`, the JSON in the file `path`.

    Raises:
        ValueError: The content is not a preprocessing in a supported format.
    """
    with wrap_parse_errors(path, "the preparation of a table"):
        if "rows" in file_content:
            raise FileRefused(
                f"{path} describes one table; join those of all machines with `fedlocal-deploy"
                f" describe {path.name} OTHER.json > {COLUMNS_FILE}`"
            )
        return Preparation.from_json(upgrade("preparation", dict(file_content), path))


def tabulate_class_predictions(
    outputs: FloatArray, classes: Sequence[str], name: str, index: Any
) -> Frame:
    """Return a data frame with each row's predicted class and the probability of every class.

    Args:
        outputs: Logits or log-probabilities, [n, classes], or the second class's logit, [n, 1].
        classes: Class names. Predictions are integers if all names are integers.
        name: Name of the column of predictions.
        index: Index of the returned frame.
    """
    import pandas as pd

    if outputs.shape[1] == 1:
        outputs = np.concatenate([np.zeros_like(outputs), outputs], axis=1)
    probabilities = np.exp(outputs - outputs.max(axis=1, keepdims=True))
    probabilities /= probabilities.sum(axis=1, keepdims=True)
    columns = {
        f"probability of {class_name}": probabilities[:, k] for k, class_name in enumerate(classes)
    }
    are_integers = all(re.fullmatch(r"0|-?[1-9]\d{0,17}", class_name) for class_name in classes)
    names = np.array(classes, dtype=object).astype(np.int64 if are_integers else object)
    return pd.DataFrame({name: names[probabilities.argmax(axis=1)], **columns}, index)


def log_schema_warnings(
    sheet: Sheet, preprocessing: Preparation, train_frame: Frame | None = None
) -> None:
    """Log warnings about where a new table does not fit an existing preprocessing.

    They cover unknown categories, clipped values, unusual ranges, rows that the parser has omitted,
    and suspected missing-value codes. `train_frame` has the training rows, if they are available.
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
        if not isinstance(column, Number) or place >= MAX_COMPARED_COLUMNS:
            continue
        if column.usual and name in sheet.units and name not in preprocessing.notation.units:
            lines.append(
                f"{name} is in {sheet.units[name]}, and has no unit in {TRAINING_DATA_NAME}"
            )
        numbers = column_to_floats(frame[name])
        file = str(sheet.path)
        spans = {TRAINING_DATA_NAME: column.usual, file: estimate_p10_p90(numbers)}
        if spans[file] is not None:
            train_unit = preprocessing.notation.units.get(name, "")
            units = {TRAINING_DATA_NAME: train_unit, file: sheet.units.get(name, "")}
            resolve_unit(name, units, spans.get)
        elif (outliers := numbers[abs(numbers - column.mean) > OUTLIER_STDS * column.scale]).size:
            # The rows are too few for a range.
            spans[file] = [outliers.max() if outliers.max() > column.mean else outliers.min()] * 2
        ranges[name] = describe_range_gap(spans)
    return [*lines, *format_range_warnings(ranges)]


def _describe_suspected_missing_codes(
    frame: Frame, column: Number, train_frame: Frame | None
) -> list[str]:
    """Return warnings about likely missing-value codes that lie far from the training values.

    A code near the values in `train_frame`, if these rows are available, is not reported.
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
