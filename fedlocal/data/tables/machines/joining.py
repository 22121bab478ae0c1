"""One preparation for the tables of all machines, from their descriptions."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import Category, Number, Target, listed
from fedlocal.data.tables.fitting import MOST_CATEGORIES, check_different
from fedlocal.data.tables.machines.description import FEW, NUMBERS, TEXTS
from fedlocal.data.tables.preparation import Preparation, learnt_for
from fedlocal.utils.formats import check_format
from fedlocal.utils.reading import FileRefused, parsing, read_json
from fedlocal.utils.suggest import did_you_mean

# File beside the data of each machine.
COLUMNS = "columns.json"

# A column in the descriptions that have it, by their names.
Parts = Mapping[str, Mapping[str, Any]]


def join(descriptions: Parts) -> Preparation:
    """Return the preparation of all machines.

    Mean and standard deviation are those of all rows together. Missing numbers become the mean of
    the machines' medians, weighted by their rows. What one machine leaves out is no input.

    Args:
        descriptions: By names for messages, such as their files.

    Raises:
        ValueError: A column that a machine lacks, or has as another kind.
    """
    left_out: dict[str, str] = {}
    columns: dict[str, dict[str, Any]] = {}
    for file, each in descriptions.items():
        left_out |= each["left_out"]
        for part in (each["target"], *each["columns"]):
            columns.setdefault(part["name"], {})[file] = part
    goal, *others = {each["target"]["name"]: file for file, each in descriptions.items()}.items()
    if others:
        raise ValueError(
            f"{others[0][1]}: the target is {others[0][0]}, and {goal[0]} in {goal[1]}; describe"
            " both tables with the same --target"
        )
    columns = {name: parts for name, parts in columns.items() if name not in left_out}
    for name, parts in columns.items():
        for file in descriptions.keys() - parts.keys():
            near = did_you_mean(name, [other for other in columns if file in columns[other]])
            raise ValueError(
                f"{file}: there is no column {name}{near}, which {next(iter(parts))} has; rename"
                f" one, or describe the table that has it with --drop {name!r}"
            )
    target = _joined_target(columns.pop(goal[0]))
    rows = sum(each["rows"] for each in descriptions.values())
    joined = {name: _joined(name, parts, rows) for name, parts in columns.items()}
    left_out |= {name: reason for name, reason in joined.items() if isinstance(reason, str)}
    inputs = tuple(column for column in joined.values() if not isinstance(column, str))
    if not inputs:
        raise ValueError(f"no column is left as an input beside {target.name}: {listed(left_out)}")
    source = ", ".join(each["source"] for each in descriptions.values())
    return Preparation(target, inputs, left_out, source, learnt_for(target, inputs))


def _kind(name: str, parts: Parts) -> str:
    """Return the kind of a column on all machines; "" if none has enough values."""
    kinds = {part["kind"]: file for file, part in parts.items() if part["kind"] != FEW}
    if len(kinds) > 1:
        (one, first), (other, second), *_ = kinds.items()
        raise ValueError(
            f"{second}: the column {name} has {other}, and {one} in {first}; write both alike, or"
            " describe both tables with --drop"
        )
    return next(iter(kinds), "")


def _texts(parts: Parts) -> set[str]:
    return {text for part in parts.values() for text in part.get("values", ())}


def _joined_target(parts: Parts) -> Target:
    name = next(iter(parts.values()))["name"]
    if _kind(name, parts) == NUMBERS:
        mean, std, _ = _pooled(parts)
        return Target(name, None, mean, std or 1.0)
    classes = _texts(parts)
    if len(classes) < 2:
        raise ValueError(
            f"the target {name} needs two classes, and the descriptions name"
            f" {listed(classes) or 'none'}; --least 1 names those of few rows, too"
        )
    check_different(name, sorted(classes))
    named = [(file, set(part["values"])) for file, part in parts.items() if len(part["values"]) > 1]
    for file, own in named[1:]:
        if own.isdisjoint(named[0][1]):
            raise ValueError(
                f"{file}: the target {name} has {listed(sorted(own))}, and"
                f" {listed(sorted(named[0][1]))} in {named[0][0]}; write both alike"
            )
    numbers = all(re.fullmatch(r"-?\d+(\.\d+)?", value) for value in classes)
    return Target(name, tuple(sorted(classes, key=float if numbers else str)))


def _joined(name: str, parts: Parts, rows: int) -> Number | Category | str:
    """Return how a column becomes inputs, or the reason why it cannot."""
    kind = _kind(name, parts)
    missing = rows - sum(part["known"] for part in parts.values())
    if kind == TEXTS:
        texts = sorted(_texts(parts))
        check_different(name, texts)
        others = sum(part.get("unnamed", 0) for part in parts.values())
        if not 0 < len(texts) <= MOST_CATEGORIES:
            return f"{len(texts) + others} different texts"
        if len(texts) == 1 and not missing and not others:
            return "one value"
        return Category(name, (*texts, *([None] if missing else [])))
    if not kind:
        return FEW
    mean, std, median = _pooled(parts)
    if not std and not missing:
        return "one value"
    known = [part for part in parts.values() if part["kind"] == NUMBERS]
    if all(part["truth"] for part in known):
        return Number(name, fill=0.0)
    unique = all(part["unique"] for part in known)
    return Number(name, median, mean, std or 1.0, missing, unique=unique)


def _pooled(parts: Parts) -> tuple[float, float, float]:
    """Return mean and standard deviation of all rows, and the mean of the medians."""
    known = [part for part in parts.values() if part["kind"] == NUMBERS]
    rows, means, deviations, medians = (
        np.array([part[key] for part in known]) for key in ("known", "mean", "std", "median")
    )
    if not deviations.any() and (means == means[0]).all():
        return float(means[0]), 0.0, float(means[0])
    mean = np.average(means, weights=rows)
    variance = np.average(deviations**2 + (means - mean) ** 2, weights=rows)
    return float(mean), float(np.sqrt(variance)), float(np.average(medians, weights=rows))


def read_preparation(path: Path) -> Preparation:
    """Read a preparation from a JSON file.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: No preparation.
    """
    stored = read_json(path)
    with parsing(path, "the preparation of a table"):
        check_format(path, stored["format"])
        if "rows" in stored:
            raise FileRefused(
                f"{path} describes one table; join those of all machines with `fedlocal-deploy"
                f" describe {path.name} OTHER.json > {COLUMNS}`"
            )
        return Preparation.from_json(stored)
