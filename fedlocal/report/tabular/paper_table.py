"""Table of a sweep for a paper: the settings that vary, and results with the best ones in bold."""

from collections.abc import Sequence
from math import isfinite, nan
from pathlib import Path
from typing import NamedTuple

import pandas as pd

from fedlocal.report.analysis.comparison_keys import (
    ComparisonKeys,
    Settings,
    describe_repeated_groups,
    get_row_values,
)
from fedlocal.report.analysis.final_metrics import FinalResults, get_metric_direction
from fedlocal.report.analysis.run_clocks import describe_downloads
from fedlocal.report.analysis.series import describe_seeds_and_folds
from fedlocal.report.analysis.target import MetricTarget, get_target_metric
from fedlocal.report.analysis.uncertainty import MetricSample
from fedlocal.report.printing import DEFAULT_NAMES, DisplayNames, format_mean_column
from fedlocal.report.tabular.grouped_headers import HeadingPath
from fedlocal.report.tabular.ranking import drop_unused_notes, explain_marks, mark_means
from fedlocal.report.tabular.tables import to_latex, to_latex_comments, to_markdown

# (unit, size, minimum): a column uses the first unit in which its largest value is >= minimum.
BYTE_UNITS = (("GB", 1e9, 1), ("MB", 1e6, 1), ("kB", 1e3, 1), ("B", 1.0, 0))
TIME_UNITS = (("hours", 3600.0, 3), ("minutes", 60.0, 5), ("seconds", 1.0, 0))
UNITS = {
    "uplink_bytes": ("{} up", BYTE_UNITS),
    "downlink_bytes": ("{} down", BYTE_UNITS),
    "region_uplink_bytes": ("regions' {} up", BYTE_UNITS),
    "region_downlink_bytes": ("regions' {} down", BYTE_UNITS),
    "bytes_to_target": ("{} to target", BYTE_UNITS),
    "sim_seconds": ("simulated {}", TIME_UNITS),
}
TARGET_COST_UNITS = {"bytes": ("{}", BYTE_UNITS), "seconds": ("simulated {}", TIME_UNITS)}
# Columns that share their unit, so that they can be compared.
SHARED_UNIT_COLUMNS = (
    {"uplink_bytes", "downlink_bytes"},
    {"region_uplink_bytes", "region_downlink_bytes"},
)


class PaperTable(NamedTuple):
    """A formatted table that can be written as Markdown or LaTeX.

    Attributes:
        texts: Text of each cell, including a mark such as a dagger, with column headings.
        is_bold: Whether each cell is bold.
        notes: Sentences below the table.
        breaks: Indices of the rows that start a new condition.
        result_column_count: Number of result columns, which follow the columns of settings.
        heading_paths: Grouped headings of the result columns in LaTeX; empty for one row of them.
    """

    texts: pd.DataFrame
    is_bold: pd.DataFrame
    notes: Sequence[str] = ()
    breaks: Sequence[int] = ()
    result_column_count: int = 1
    heading_paths: Sequence[HeadingPath] = ()

    def add_notes(self, notes: Sequence[str]) -> PaperTable:
        """Return the table with further notes, except those on a mark that it does not have."""
        return self._replace(notes=[*self.notes, *drop_unused_notes(notes, self.texts)])

    def to_markdown(self) -> str:
        """Return the table in Markdown."""
        return to_markdown(self.texts, self.is_bold, self.notes)

    def to_latex(self) -> str:
        """Return the table as a tabular with booktabs rules; its notes are comments."""
        table = to_latex(
            self.texts, self.is_bold, self.breaks, for_print=True, heading_paths=self.heading_paths
        )
        return to_latex_comments(self.notes) + table

    def write(self, file: Path) -> None:
        """Write the table in the format given by the file's suffix; see `check_table_suffix`."""
        text = self.to_markdown() if file.suffix == ".md" else self.to_latex()
        file.write_text(text, encoding="utf-8", newline="")


class Column(NamedTuple):
    """One formatted column of a table.

    Attributes:
        heading: Text above the column.
        texts: Text of each cell.
        is_bold: Whether each cell is bold.
    """

    heading: str
    texts: list[str]
    is_bold: list[bool]


def check_table_suffix(file: Path) -> None:
    """Raise ValueError unless the name of a table's output file ends in .md or .tex."""
    if file.suffix not in (".md", ".tex"):
        raise ValueError(f"a table is a file ending in .md or .tex, got {file.name}")


def build_sweep_table(
    final_results: FinalResults,
    metrics: Sequence[str],
    keys: ComparisonKeys,
    pivot_keys: Sequence[str] = (),
    names: DisplayNames = DEFAULT_NAMES,
) -> PaperTable:
    """Build the table of a sweep's final results, with each condition's best in bold.

    Args:
        final_results: Final results of all groups.
        metrics: Metrics to show.
        keys: Keys of the methods, and of the conditions within which they are ranked.
        pivot_keys: Settings with a column for each of their values.
        names: Display names.

    Raises:
        ValueError: A metric or a setting that the runs do not have.
    """
    rows = [group.settings for group in final_results.groups]
    varied = [*keys.conditions, *keys.method_keys]
    if unknown := [key for key in pivot_keys if key not in varied]:
        raise ValueError(
            f"--across must be settings that vary ({', '.join(varied)}); got {unknown[0]}"
        )
    blocks = keys.group_by_condition(rows)
    row_keys = [key for key in varied if key not in pivot_keys]
    order = [place for block in blocks for place in block]
    index_by_cell = {
        (get_row_values(rows[at], row_keys), get_row_values(rows[at], pivot_keys)): at
        for at in order
    }
    lines = [*dict.fromkeys(line for line, _ in index_by_cell)]
    column_values = [
        get_row_values(rows[block[0]], pivot_keys)
        for block in ComparisonKeys([], [*pivot_keys]).group_by_condition(rows)
    ]
    prefix_length = len([key for key in keys.conditions if key in row_keys])
    conditions = {one: at for at, one in enumerate(dict.fromkeys(x[:prefix_length] for x in lines))}
    lines.sort(key=lambda line: conditions[line[:prefix_length]])
    columns = build_setting_columns(
        [dict(zip(row_keys, line, strict=True)) for line in lines], row_keys, names
    )
    notes = []
    paths = list[HeadingPath]()
    for metric in metrics:
        sign = get_metric_direction(metric, final_results.groups)
        unit = choose_column_heading_and_divisor(final_results, metric, metrics, names)
        is_cost = metric in UNITS or final_results.is_cost_to_target(metric)
        full_column = build_result_column(
            unit, sign, final_results.summarize_metric(metric), blocks, is_cost
        )
        for values in column_values:
            settings = dict(zip(pivot_keys, values, strict=True))
            levels = names.format_each_setting(settings, pivot_keys)
            paths.append((*levels,) if len(metrics) == 1 else (full_column.heading, *levels))
            title = ", ".join(levels)
            is_title_enough = title and len(metrics) == 1
            heading = (
                title if is_title_enough else ", ".join(filter(None, [full_column.heading, title]))
            )
            cells = [index_by_cell.get((line, values)) for line in lines]
            texts = ["-" if at is None else full_column.texts[at] for at in cells]
            columns.append(
                Column(heading, texts, [at is not None and full_column.is_bold[at] for at in cells])
            )
            notes = [f"Shown: {full_column.heading}."] if is_title_enough else []
    starts = [
        at
        for at in range(1, len(lines))
        if lines[at][:prefix_length] != lines[at - 1][:prefix_length]
    ]
    table = assemble_table(columns, starts if len(conditions) < len(lines) else [])
    notes += _list_table_notes(final_results, metrics, keys, names, table)
    # A method's name may stand for several keys, which leaves its column fewer headings.
    depth = max(map(len, paths), default=0)
    grouped = [path + ("",) * (depth - len(path)) for path in paths] if depth > 1 else []
    return table._replace(notes=notes, result_column_count=len(paths), heading_paths=grouped)


def build_setting_columns(
    rows: Sequence[Settings], keys: Sequence[str], names: DisplayNames
) -> list[Column]:
    """Build a table column for each config key in `keys`, with the rows' values as display texts.

    A key gets no column if the method names already express it, as "FedAdam" does the optimizer.
    """
    rows = names.merge_method_keys([{key: row[key] for key in keys} for row in rows])
    keys = [key for key in keys if all(key in row for row in rows)]
    return [
        Column(heading, [names.format_value(key, row[key]) for row in rows], [False] * len(rows))
        for key, heading in names.format_keys(keys).items()
    ]


def assemble_table(columns: Sequence[Column], section_start_rows: Sequence[int] = ()) -> PaperTable:
    """Combine formatted columns into a table; repeated headings get trailing spaces to be unique.

    `section_start_rows` has the indices of the rows that get extra space above them in LaTeX.
    """
    headings = [one.heading for one in columns]
    headings = [one + " " * headings[:at].count(one) for at, one in enumerate(headings)]
    texts = pd.DataFrame(dict(zip(headings, (one.texts for one in columns), strict=True)))
    best = pd.DataFrame(dict(zip(headings, (one.is_bold for one in columns), strict=True)))
    return PaperTable(texts, best, breaks=section_start_rows)


def choose_column_heading_and_divisor(
    final_results: FinalResults, metric: str, table_metrics: Sequence[str], names: DisplayNames
) -> tuple[str, float]:
    """Choose the display unit of a metric's table column, such as MB, from the final results.

    `table_metrics` lists all columns of the table, so that uplink and downlink bytes can share a
    unit.

    Returns:
        The column heading with the unit, and the divisor that converts values to that unit.
    """
    same_unit = next(
        (pair & {*table_metrics} for pair in SHARED_UNIT_COLUMNS if metric in pair), {metric}
    )
    samples = [sample for key in same_unit for sample in final_results.summarize_metric(key)]
    if (target := final_results.target) is None or not final_results.is_cost_to_target(metric):
        return choose_heading_and_unit(metric, samples, names)
    metric_prefix = (
        f"{names.format_metric(target.metric)} " if isinstance(target, MetricTarget) else ""
    )
    level = names.format_metric_value(get_target_metric(target, final_results.groups), target)
    return choose_heading_and_unit(metric, samples, names, metric_prefix + level)


def choose_heading_and_unit(
    metric: str, samples: Sequence[MetricSample], names: DisplayNames, target_text: str = ""
) -> tuple[str, float]:
    """Choose a unit that suits the size of a column's values, such as MB or minutes.

    If the column shows the cost of reaching a target accuracy, `target_text` is that accuracy as
    text.

    Returns:
        The heading, such as "MB to 90%", and the divisor that converts values to the unit.
    """
    heading = names.add_unit(metric, names.format_metric(metric))
    divisor = 1 / names.get_display_factor(metric)
    template, units = (TARGET_COST_UNITS if target_text else UNITS).get(metric, ("", ()))
    largest = max((one.mean for one in samples if isfinite(one.mean)), default=0.0)
    if units:
        unit, divisor, _ = next(one for one in units if largest >= one[1] * one[2])
        custom_label = names.custom_labels.get(metric)
        heading = (
            f"{custom_label} ({unit})"
            if custom_label
            else names.apply_time_kind(template.format(unit))
        )
    return heading + (f" to {target_text}" if target_text else ""), divisor


def build_result_column(
    heading_and_divisor: tuple[str, float],
    metric_direction: int,
    samples: Sequence[MetricSample],
    rows_by_condition: Sequence[Sequence[int]],
    is_cost: bool,
    min_digits: int = 0,
) -> Column:
    """Format a column of means and deviations, with the best of each condition in bold.

    Args:
        heading_and_divisor: The heading, and the divisor for the values.
        metric_direction: 1 if larger values are better, -1 if smaller ones are, 0 for no ranking.
        samples: Statistics of each row.
        rows_by_condition: Row indices of each condition.
        is_cost: Whether the column is a cost, in which a value of 0 is not ranked.
        min_digits: Fewest significant digits of a mean.
    """
    heading, size = heading_and_divisor
    deviations = [one.deviation or (0.0 if one.size > 1 else nan) for one in samples]
    numbers = format_mean_column(
        [(one.mean / size, x / size) for one, x in zip(samples, deviations, strict=True)],
        min_digits,
    )
    texts = [one.text or number for one, number in zip(samples, numbers, strict=True)]
    return Column(
        heading, *mark_means(texts, samples, rows_by_condition, metric_direction, is_cost)
    )


def explain_deviations(texts: pd.DataFrame, repeats: str) -> list[str]:
    """Return the note on a table's means over `repeats`, such as "3 seeds"; [] for single runs."""
    if any(" ± " in text for text in texts.to_numpy().flat):
        return [f"± is the standard deviation over {repeats}."] * bool(repeats)
    return [f"Results are means over {repeats}."] * bool(repeats)


def _list_table_notes(
    finals: FinalResults,
    metrics: Sequence[str],
    keys: ComparisonKeys,
    names: DisplayNames,
    table: PaperTable,
) -> list[str]:
    """Return footnotes that explain ±, bold type, daggers, missed targets and repeated rows."""
    groups = finals.groups
    repeats = describe_seeds_and_folds(groups)
    notes = explain_deviations(table.texts, repeats)
    if table.is_bold.any(axis=None):
        labels = [*names.format_keys(keys.conditions).values()]
        conditions = " and ".join(filter(None, [", ".join(labels[:-1]), *labels[-1:]]))
        if any(label.endswith("s") for label in labels):
            # "Each" cannot precede a plural, such as "epochs".
            conditions = f"value of {conditions}"
        within = f" for each {conditions}" if conditions else ""
        notes.append(f"Bold: the best {'mean' if repeats else 'value'}{within}.")
    notes += explain_marks(table.texts)
    costs = [
        one
        for key in metrics
        if finals.is_cost_to_target(key)
        for one in finals.summarize_metric(key)
    ]
    if any(one.text for one in costs):
        notes.append("If some runs miss the target, the cell shows how many runs reach it.")
    if "seconds" in metrics and finals.is_cost_to_target("seconds"):
        notes += describe_downloads([run for group in groups for run in group.runs])
    return notes + describe_repeated_groups(groups, names)
