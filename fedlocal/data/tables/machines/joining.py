"""Compare the descriptions of all machines' tables, and derive one preprocessing from them."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from itertools import combinations
from operator import or_
from typing import Any

import numpy as np

from fedlocal.data.loaders.names import check_distinct_names
from fedlocal.data.tables.columns import (
    format_name_list,
    map_case_variants,
    resolve_column_selectors,
)
from fedlocal.data.tables.fitting import (
    MAX_CATEGORIES,
    Category,
    Number,
    RuleOrReason,
    Target,
    separate_unusable_columns,
)
from fedlocal.data.tables.machines.description import (
    CLASSES,
    NUMBERS,
    TEXTS,
    TOO_FEW_VALUES,
    has_withheld_statistics,
)
from fedlocal.data.tables.missing import Notation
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
from fedlocal.data.tables.preparation import Preparation, list_fitted_statistic_names
from fedlocal.data.tables.units import describe_range_gap, format_range_warnings, resolve_unit
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Each machine's description of its table, or of one column, keyed by the description's file name.
Descriptions = Mapping[str, Mapping[str, Any]]


def build_shared_preprocessing(
    descriptions: Descriptions,
    drop: Sequence[str] = (),
    positive: str | None = None,
    indicators: bool = False,
) -> Preparation:
    """Merge the machines' table statistics into one preprocessing, and warn of differences.

    Mean and standard deviation are those of all rows together. Missing numbers become the mean of
    the machines' medians, weighted by their numbers of values. A column that any machine leaves out
    is not an input. Any machine's settings for missing values, units and groups apply to all
    machines.

    Args:
        descriptions: Each machine's summary statistics of its table, keyed by a name for messages,
            such as the file name.
        drop: Further columns to exclude from the inputs.
        positive: The positive class (index 1) in binary classification.
        indicators: Whether to add missing-value indicators for numeric columns.

    Raises:
        ValueError: A machine lacks a column, or machines disagree on a column's type or unit.
    """
    tables = descriptions.values()
    target_name, columns = _group_by_column(descriptions)
    for (one, first), (other, second) in combinations(descriptions.items(), 2):
        if first == second:
            refuse_deviation("copies", f"{one} and {other} are the same, so their rows count twice")
    left_out = {name: why for each in tables for name, why in each["left_out"].items()}
    left_out |= dict.fromkeys(
        resolve_column_selectors([*columns], drop, "drop"), "listed in --drop"
    )
    excluded = {name.casefold() for name in left_out} - {target_name.casefold()}
    columns = {name: parts for name, parts in columns.items() if name.casefold() not in excluded}
    for name, parts in columns.items():
        for file in descriptions.keys() - parts.keys():
            suggestion = did_you_mean(name, [other for other in columns if file in columns[other]])
            raise ValueError(
                f"{file}: there is no column {name}{suggestion}, which {next(iter(parts))} has;"
                f" rename one, or leave it out with --drop {name!r}"
            )
    notation = _merge_missing_codes_and_units(descriptions, columns)
    _warn_of_table_mismatches(columns)
    if positive is None:
        positive = _require_consistent_setting("positive", (each["positive"] for each in tables))
    target = _build_target_from_statistics(target_name, columns.pop(target_name))
    target = target.with_positive(positive)
    rows = sum(each["rows"] for each in tables)
    fitted = {
        name: _derive_column_preprocessing(name, parts, rows) for name, parts in columns.items()
    }
    inputs, left_out = separate_unusable_columns(fitted, target_name, left_out)
    add_indicators = indicators or any(each["indicators"] for each in tables)
    incomplete = [each.name for each in inputs if isinstance(each, Number) and each.missing]
    return Preparation(
        target,
        inputs,
        left_out,
        ", ".join(dict.fromkeys(each["source"] for each in tables)),
        list_fitted_statistic_names(target, inputs),
        notation,
        tuple(incomplete) if add_indicators else (),
        _require_consistent_setting("group", (each["group"] for each in tables)),
    )


def _group_by_column(stats_by_file: Descriptions) -> tuple[str, dict[str, dict[str, Any]]]:
    """Regroup the machines' table statistics, which are keyed by file name, by column.

    Returns:
        The target's name, and {column name: {file: the column's description}}. Names are spelled as
        in the first description that has them.

    Raises:
        ValueError: The machines have different target columns.
    """
    columns = dict[str, dict[str, Any]]()
    file_by_target = dict[str, str]()
    for file, description in stats_by_file.items():
        parts: dict[str, Any] = {
            one["name"]: one for one in (description["target"], *description["columns"])
        }
        names = map_case_variants(parts, columns)
        if names:
            renamed = format_name_list([f"{name} for {other}" for name, other in names.items()])
            log.warning(
                "%s: columns with the expected names in another letter case are used: %s",
                file,
                renamed,
            )
        for name, part in parts.items():
            columns.setdefault(names.get(name, name), {})[file] = part
        target_name: str = description["target"]["name"]
        file_by_target.setdefault(names.get(target_name, target_name), file)
    target_name, *others = file_by_target
    if others:
        raise ValueError(
            f"{file_by_target[others[0]]}: the target is {others[0]}, and {target_name} in"
            f" {file_by_target[target_name]}; describe both tables with the same --target"
        )
    return target_name, columns


def _require_consistent_setting(setting: str, machine_values: Iterable[Any]) -> Any:
    """Return the one value, ignoring case, that the machines give for a setting; None if unset."""
    values = {str(value).casefold(): value for value in machine_values if value is not None}
    if len(values) > 1:
        raise ValueError(
            f"describe all tables with the same --{setting},"
            f" not {format_name_list([*map(str, values.values())])}"
        )
    return next(iter(values.values()), None)


def _merge_missing_codes_and_units(
    stats_by_file: Descriptions, stats_by_column: Mapping[str, Descriptions]
) -> Notation:
    """Merge the machines' missing-value codes, conversions and units; refuse conflicting units."""
    notations = {
        file: Notation.from_settings(**each["notation"]) for file, each in stats_by_file.items()
    }
    if len({frozenset(each.missing) for each in notations.values()}) > 1:
        refuse_deviation(
            "missing_codes",
            "the descriptions differ in --missing; every missing-value code is applied on all"
            " machines, and the statistics are wrong if a table has a code that its description"
            " lacks; describe all tables again with the same --missing",
        )
    units = {}
    for name, parts in stats_by_column.items():
        numbers = {file: part for file, part in parts.items() if part["kind"] == NUMBERS}
        unit_by_file = {
            file: notations[file].units.get(part["name"], "") for file, part in numbers.items()
        }
        units[name] = resolve_unit(
            name, unit_by_file, lambda file, of=numbers: of[file].get("usual")
        )
    return replace(
        reduce(or_, notations.values()), units={k: unit for k, unit in units.items() if unit}
    )


def _resolve_column_kind(name: str, stats: Descriptions) -> str:
    """Return the type that all machines report for a column: "numbers", "texts" or "classes".

    Machines with too few values to report a type are ignored; the result is "" if none remains.
    """
    kinds = {part["kind"]: file for file, part in stats.items() if part["kind"] != TOO_FEW_VALUES}
    if len(kinds) > 1:
        (one, first), (other, second), *_ = kinds.items()
        raise ValueError(
            f"{second}: the column {name} has {other}, and {one} in {first}; use the same format"
            " in both, or describe both tables with --drop"
        )
    return next(iter(kinds), "")


def _build_target_from_statistics(name: str, stats: Descriptions) -> Target:
    """Return the target with the union of the machines' classes, or their pooled mean and std."""
    if (kind := _resolve_column_kind(name, stats)) not in (CLASSES, TEXTS):
        mean, std, _ = _pool_statistics(stats) if kind else (0.0, 0.0, 0.0)
        if not std and any(map(has_withheld_statistics, stats.values())):
            raise ValueError(
                f"the target {name} cannot be scaled: too few rows differ from its most common"
                " value; describe a table with a smaller --least, or give the run public bounds"
                " with dataset.preparation"
            )
        return Target(name, None, mean, std or 1.0)
    classes = _collect_categories(stats)
    if len(classes) < 2:
        raise ValueError(
            f"the target {name} needs two classes, and the descriptions name"
            f" {format_name_list(classes) or 'none'}; --least 1 also lists classes with few rows"
        )
    check_distinct_names(sorted(classes), f"the column {name}")
    class_sets = [
        (file, set(part["values"])) for file, part in stats.items() if len(part["values"]) > 1
    ]
    for file, file_classes in class_sets[1:]:
        if file_classes.isdisjoint(class_sets[0][1]):
            raise ValueError(
                f"{file}: the target {name} has {format_name_list(sorted(file_classes))}, and"
                f" {format_name_list(sorted(class_sets[0][1]))} in {class_sets[0][0]};"
                " use the same spelling in both"
            )
    are_numeric = all(re.fullmatch(r"-?\d+(\.\d+)?", value) for value in classes)
    return Target(name, tuple(sorted(classes, key=float if are_numeric else str)))


def _derive_column_preprocessing(name: str, stats: Descriptions, num_rows: int) -> RuleOrReason:
    """Derive an input column's rule, or the reason to exclude it; `num_rows` is the total."""
    kind = _resolve_column_kind(name, stats)
    missing = num_rows - sum(part["known"] for part in stats.values())
    if kind == TEXTS:
        texts = sorted(_collect_categories(stats))
        check_distinct_names(texts, f"the column {name}")
        num_unlisted = sum(part.get("unnamed", 0) for part in stats.values())
        if not 0 < len(texts) <= MAX_CATEGORIES:
            return f"{len(texts) + num_unlisted} different texts"
        if len(texts) == 1 and not missing and not num_unlisted:
            return "one value"
        return Category(name, (*texts, *([None] if missing else [])))
    if not kind:
        return TOO_FEW_VALUES
    mean, std, median = _pool_statistics(stats)
    if not std and not missing:
        return "one value"
    numeric_parts = [part for part in stats.values() if part["kind"] == NUMBERS]
    if all(part["truth"] for part in numeric_parts):
        return Number(name, fill=0.0)
    unique = all(part["unique"] for part in numeric_parts)
    ends = [end for part in numeric_parts for end in part.get("usual") or ()]
    typical_range = [min(ends), max(ends)] if len(ends) == 2 * len(numeric_parts) else None
    return Number(name, median, mean, std or 1.0, missing, unique=unique, usual=typical_range)


def _pool_statistics(stats: Descriptions) -> tuple[float, float, float]:
    """Pool the machines' summary statistics of one numeric column.

    Returns:
        The mean and the standard deviation over all machines' rows, and the mean of the machines'
        medians, weighted by their numbers of values.
    """
    known = [part for part in stats.values() if part["kind"] == NUMBERS]
    rows, means, deviations, medians = (
        np.array([part[key] for part in known]) for key in ("known", "mean", "std", "median")
    )
    if not deviations.any() and (means == means[0]).all():
        return float(means[0]), 0.0, float(means[0])
    mean = np.average(means, weights=rows)
    variance = np.average(deviations**2 + (means - mean) ** 2, weights=rows)
    return float(mean), float(np.sqrt(variance)), float(np.average(medians, weights=rows))


def _collect_categories(stats_by_file: Descriptions) -> set[str]:
    """Return the union of the categories that the machines report for one column."""
    return {text for column in stats_by_file.values() for text in column.get("values", ())}


def _warn_of_table_mismatches(stats_by_column: Mapping[str, Descriptions]) -> None:
    """Warn of classes too rare to be listed, disjoint ranges, and withheld statistics."""
    ranges = {
        name: describe_range_gap({file: part.get("usual") for file, part in parts.items()})
        for name, parts in stats_by_column.items()
    }
    lines = [
        f"{file} has a class with too few rows to be listed, and its machine rejects that class"
        " unless another description lists it; describe that table with --least 1, or take these"
        " rows out"
        for parts in stats_by_column.values()
        for file, part in parts.items()
        if part["kind"] == CLASSES and part["unnamed"]
    ]
    lines += format_range_warnings(ranges)
    withheld = [
        f"{name} ({', '.join(files)})"
        for name, parts in stats_by_column.items()
        if (files := [file for file, part in parts.items() if has_withheld_statistics(part)])
    ]
    if withheld:
        lines.append(
            f"statistics are withheld for {format_name_list(withheld)}: scaling, categories and"
            " classes ignore any rare values there, and a column without other values is left out;"
            " a smaller --least at these machines reveals them"
        )
    for line in lines:
        log.warning("%s", line)


def build_joint_overview(stats_by_file: Descriptions, preprocessing: Preparation) -> Overview:
    """Tabulate the counts of rows, classes and missing values, per machine and in total."""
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
