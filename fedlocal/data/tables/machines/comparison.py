"""Compare the tables of all machines by their descriptions."""

import re
from collections.abc import Mapping
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.differences import (
    FEW,
    are_similar_spellings,
    describe_range_gap,
    format_column_mismatch_warnings,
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

    The warnings cover classes too rare to be reported, numeric ranges that do not overlap,
    categories that some machines lack, and statistics withheld for privacy.

    Args:
        stats_by_column: Summary statistics, by column name and then by the machine's file name.
    """
    ranges = dict[str, str]()
    unshared = dict[str, list[str]]()
    for name, parts in stats_by_column.items():
        ranges[name] = describe_range_gap({file: part.get("usual") for file, part in parts.items()})
        unshared |= {
            f"{name} = {text}": files for text, files in _find_unshared_categories(parts).items()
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
        *format_column_mismatch_warnings(ranges, unshared),
        *_describe_withheld_statistics(stats_by_column),
    ]


def _find_unshared_categories(stats_by_file: Descriptions) -> dict[str, list[str]]:
    """Find a column's categories that some machines lack, and so may spell differently.

    Categories that are probably absent by chance are ignored.

    Args:
        stats_by_file: Each machine's summary statistics of the column, by file name.

    Returns:
        For each such category, the file names of the machines that have it.
    """
    categorical = {file: part for file, part in stats_by_file.items() if "values" in part}
    texts = collect_categories(stats_by_file)
    # Descriptions have no frequencies, and among many categories some are absent by chance.
    may_be_rare = len(texts) > FEW and all(part["kind"] != CLASSES for part in categorical.values())
    unshared = dict[str, list[str]]()
    for text in sorted(texts):
        holders = [file for file, part in categorical.items() if text in part["values"]]
        others = [part for file, part in categorical.items() if file not in holders]
        # A machine with rare texts may have it among them.
        if not any(len(holders) == 1 or not part["unnamed"] for part in others):
            continue
        known = collect_categories({file: categorical[file] for file in holders})
        if (
            not may_be_rare
            or any(_has_category_synonym(part, known) for part in others)
            or any(are_similar_spellings(text, other) for other in texts - {text})
        ):
            unshared[text] = holders
    return unshared


def _has_category_synonym(column_stats: Mapping[str, Any], known_categories: set[str]) -> bool:
    """Return whether a machine seems to use a synonym for a category of other machines.

    The evidence is that the machine lists a category that the others do not. A machine that
    withholds rare categories may differ by chance, so for it the result is True only if, in
    addition, the two lists have at most half of the shorter list in common.

    Args:
        column_stats: The machine's summary statistics of a categorical column.
        known_categories: The categories that the other machines list for that column.
    """
    categories = set(column_stats["values"])
    if categories <= known_categories:
        return False
    # Rare texts explain a few differences between the lists.
    return not column_stats["unnamed"] or 2 * len(categories & known_categories) <= min(
        len(categories), len(known_categories)
    )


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
