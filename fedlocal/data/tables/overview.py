"""Summarize each client's rows, groups, classes and missing values, as in a paper's Table 1."""

import csv
import io
from collections.abc import Iterable, Mapping, Sequence
from math import isnan
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.tables.columns import (
    Frame,
    column_to_floats,
    encode_categories,
    uppercase_text_column,
)
from fedlocal.data.tables.fitting import Target
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.text import escape_csv_cell

# Maximum numbers of individually printed clients, and of printed lines per kind.
MAX_PRINTED_CLIENTS = 10
MAX_PRINTED_LINES = 12
# Kinds of statistics: a count of rows or groups, a class count, a sum, a count of missing cells.
COUNT = "count"
CLASS = "class"
SUM = "sum"
MISSING = "missing"
ROWS = (COUNT, "rows")
GROUPS_PREFIX = "groups by "
# Maps a statistic's (kind, label) to its value over all rows and for each client, [1 + K].
Counts = dict[tuple[str, str], NDArray[Any]]


class Overview(NamedTuple):
    """Summary statistics of each client's rows.

    Attributes:
        names: Names of the clients.
        counts: For each statistic, its value over all rows and for each client, [1 + K].
        target: Column to predict.
        natural: True if the data define the clients, by a column or by files; False if a synthetic
            partition does.
    """

    names: Sequence[str]
    counts: Counts
    target: Target
    natural: bool = True

    @property
    def _row_counts(self) -> FloatArray:
        """Row counts, with NaN for zero so that shares of no rows are undefined."""
        return np.where(self.counts[ROWS], self.counts[ROWS], np.nan)

    def _compute_display_values(self) -> dict[tuple[str, str], FloatArray]:
        """Return the statistics in display order; sums become means, and missing counts shares."""
        rows = self._row_counts
        order = (COUNT, CLASS, SUM, MISSING)
        keys = sorted(
            self.counts, key=lambda key: (order.index(key[0]), key[1].startswith(GROUPS_PREFIX))
        )
        return {key: self.counts[key] / (rows if key[0] in (SUM, MISSING) else 1) for key in keys}

    def to_csv(self) -> str:
        """Return the statistics as CSV, with a line for the whole table and one per client."""
        values = self._compute_display_values()
        text = io.StringIO()
        lines = zip(["all", *self.names], np.transpose([*values.values()]).tolist(), strict=True)
        writer = csv.writer(text, lineterminator="\n")
        writer.writerow(["client", *(escape_csv_cell(name) for _, name in values)])
        writer.writerows(
            [escape_csv_cell(name), *("" if isnan(x) else f"{x:.10g}" for x in line)]
            for name, line in lines
        )
        return text.getvalue()

    def format_table(self, each: bool = True) -> list[str]:
        """Format the statistics as the lines of an aligned text table.

        If `each` is true, every client has a column; for many clients only the minimum and
        maximum are shown. Otherwise there is only the column for all rows.
        """
        values = self._compute_display_values()
        names = self.names if each else ()
        heads = ["all", *names] if len(names) <= MAX_PRINTED_CLIENTS else ["all", "least", "most"]
        table = [[f"{len(names)} clients" if len(names) > MAX_PRINTED_CLIENTS else "", *heads]]
        for kind in (COUNT, CLASS, SUM, MISSING):
            keys = [key for key in values if key[0] == kind]
            if kind == MISSING and len(keys) > MAX_PRINTED_LINES:
                keys.sort(key=lambda key: -values[key][0])
            table += [
                [key[1], *self._format_cells(kind, values[key], len(names))]
                for key in keys[:MAX_PRINTED_LINES]
            ]
            if len(keys) > MAX_PRINTED_LINES:
                table.append([f"and {len(keys) - MAX_PRINTED_LINES} more", *[""] * len(heads)])
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        shown = [
            "  ".join(
                [first.ljust(widths[0]), *map(str.rjust, cells, widths[1:], strict=False)]
            ).rstrip()
            for first, *cells in table
        ]
        if len(classes := self.target.classes or ()) == 2:
            shown.append(
                f"{classes[1]} counts as positive; dataset.positive={classes[0]} selects the other"
                " class"
            )
        return shown

    def _format_cells(self, kind: str, values: FloatArray, num_clients: int) -> list[str]:
        """Format a statistic for all rows, and for each client or the two extreme clients."""
        shares = values / self._row_counts if kind == CLASS else values
        indices: Iterable[int] = range(1 + num_clients)
        if num_clients > MAX_PRINTED_CLIENTS:
            indices = [0, 1 + int(np.argsort(shares[1:])[0]), 1 + int(np.argsort(-shares[1:])[0])]
        formats = {COUNT: "{0:,.0f}", CLASS: "{0:,.0f} ({1})", SUM: "{0:.4g}", MISSING: "{1}"}
        return [
            "" if isnan(shares[k]) else formats[kind].format(values[k], _format_percent(shares[k]))
            for k in indices
        ]


def _format_percent(share: float) -> str:
    """Format a share as a whole percentage, without rounding to 0% or 100%.

    >>> [_format_percent(share) for share in (0, 0.001, 0.5, 0.999)]
    ['0%', '<1%', '50%', '>99%']
    """
    if 0 < share < 0.01:
        return "<1%"
    if 0.99 < share < 1:
        return ">99%"
    return f"{share:.0%}"


def count_subset_statistics(
    frame: Frame,
    target: Target,
    input_columns: Sequence[str],
    group_column: object,
    subsets: Sequence[IntArray],
) -> Counts:
    """Count rows, groups, classes and missing values in each subset of a frame's rows.

    `subsets` holds row positions. A regression target is summed instead of counted. Missing values
    are counted in the `input_columns`, and `group_column` may be None.
    """
    import pandas as pd

    rows = np.concatenate(subsets)
    ids = np.repeat(np.arange(len(subsets)), [*map(len, subsets)])

    def sum_per_subset(values: Frame) -> NDArray[Any]:
        return np.bincount(ids, np.asarray(values, np.float64)[rows], len(subsets))

    counts: Counts = {ROWS: sum_per_subset(np.ones(len(frame)))}
    if group_column in frame:
        codes = pd.factorize(uppercase_text_column(frame[group_column]))[0]
        codes = np.where(codes < 0, len(frame) + np.arange(len(frame)), codes)
        pairs = np.unique(codes[rows] * len(subsets) + ids)
        counts[COUNT, f"{GROUPS_PREFIX}{group_column}"] = np.bincount(
            pairs % len(subsets), None, len(subsets)
        )
    if target.classes is None:
        counts[SUM, f"mean of {target.name}"] = sum_per_subset(column_to_floats(frame[target.name]))
    else:
        codes = encode_categories(frame[target.name], target.classes)
        for place, name in format_class_headings(target).items():
            counts[CLASS, name] = sum_per_subset(codes == place)
    is_missing = frame[[*input_columns]].isna()
    return counts | {
        (MISSING, f"{name} missing"): sum_per_subset(is_missing[name])
        for name in is_missing.loc[:, is_missing.any()]
    }


def build_local_overview(
    frame: Frame, target: Target, input_columns: Sequence[str], group_column: object
) -> Overview:
    """Return the statistics of all rows of one machine's table, for display."""
    subsets = [np.arange(len(frame))]
    counts = count_subset_statistics(frame, target, input_columns, group_column, subsets)
    return Overview((), counts, target)


def format_class_headings(target: Target) -> Mapping[int, str]:
    """Map each class index to its heading in the printed data summary, such as "outcome = ill".

    Binary classification has an entry only for the positive class, and regression has none.
    """
    lines = {place: f"{target.name} = {name}" for place, name in enumerate(target.classes or ())}
    return {1: lines[1]} if len(lines) == 2 else lines
