"""Compare the tables of all machines by their descriptions."""

import re
from collections.abc import Mapping
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.differences import (
    describe_range_gap,
    format_range_warnings,
)
from fedlocal.data.tables.machines.description import CLASSES, has_withheld_statistics
from fedlocal.data.tables.overview import (
    CLASS,
    COUNT,
    GROUPS_PREFIX,
    MISSING,
    ROWS,
    SUM,
    Overview,
    format_class_headings,
)
from fedlocal.data.tables.preparation import Preparation

# Each machine's description of its table, or of one column, keyed by the description's file name.
Descriptions = Mapping[str, Mapping[str, Any]]


def collect_categories(stats_by_file: Descriptions) -> set[str]:
    """Return the union of the categories that the machines report for one column.

    `stats_by_file` maps each machine's file name to its summary statistics of that column.
    """
    return {text for column in stats_by_file.values() for text in column.get("values", ())}


def list_table_mismatch_warnings(stats_by_column: Mapping[str, Descriptions]) -> list[str]:
    """Return warnings about how the tables of a deployment's machines differ.

    The warnings cover classes too rare to be reported, numeric ranges that do not overlap, and
    statistics withheld for privacy.

    Args:
        stats_by_column: Summary statistics, by column name and then by the machine's file name.
    """
    ranges = {
        name: describe_range_gap({file: part.get("usual") for file, part in parts.items()})
        for name, parts in stats_by_column.items()
    }
    rare = [
        f"{file} has a class with too few rows to be listed, and its machine rejects that class"
        " unless another description lists it; describe that table with --least 1, or take these"
        " rows out"
        for parts in stats_by_column.values()
        for file, part in parts.items()
        if part["kind"] == CLASSES and part["unnamed"]
    ]
    return [
        *rare,
        *format_range_warnings(ranges),
        *_describe_withheld_statistics(stats_by_column),
    ]


def _describe_withheld_statistics(stats_by_column: Mapping[str, Descriptions]) -> list[str]:
    """Return one warning that names the columns whose statistics are withheld; [] for none.

    A machine withholds statistics that could expose a few persons. `stats_by_column` holds the
    reported statistics by column name and then by the machine's file name.
    """
    named = [
        f"{name} ({', '.join(files)})"
        for name, parts in stats_by_column.items()
        if (files := [file for file, part in parts.items() if has_withheld_statistics(part)])
    ]
    line = (
        f"statistics are withheld for {format_name_list(named)}: scaling, categories and classes"
        " ignore any rare values there, and a column without other values is left out; a smaller"
        " --least at these machines reveals them"
    )
    return [line] if named else []


def build_joint_overview(stats_by_file: Descriptions, preprocessing: Preparation) -> Overview:
    """Tabulate the counts of rows, classes and missing values, per machine and in total.

    Args:
        stats_by_file: Each machine's summary statistics of its table, by file name.
        preprocessing: The shared preprocessing, which names the target and the input columns.
    """
    tables = [*stats_by_file.values()]
    target = preprocessing.target
    rows = np.array([each["rows"] for each in tables])
    target_stats = [each["target"] for each in tables]
    counts: dict[tuple[str, str], Any] = {ROWS: rows}
    if preprocessing.group:
        counts[COUNT, GROUPS_PREFIX + preprocessing.group] = [
            e["groups"] or e["rows"] for e in tables
        ]
    if all("mean" in stats and not has_withheld_statistics(stats) for stats in target_stats):
        counts[SUM, f"mean of {target.name}"] = rows * [stats["mean"] for stats in target_stats]
    elif target.classes and all("counts" in stats for stats in target_stats):
        sizes = [dict(zip(stats["values"], stats["counts"], strict=True)) for stats in target_stats]
        for place, label in format_class_headings(target).items():
            counts[CLASS, label] = [each.get(target.classes[place], 0) for each in sizes]
    known = [{part["name"].casefold(): part["known"] for part in e["columns"]} for e in tables]
    for column in preprocessing.columns:
        if (num_missing := rows - [each[column.name.casefold()] for each in known]).any():
            counts[MISSING, f"{column.name} missing"] = num_missing
    names = [re.sub(r"\.json$", "", file) for file in stats_by_file]
    return Overview(names, {key: np.r_[sum(each), each] for key, each in counts.items()}, target)
