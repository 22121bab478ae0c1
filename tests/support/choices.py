"""Run fewer test items for the same `parametrize` marks.

`sample` and the marker `each_value` make the other cases `slow`. The decorators `in_one_item` and
`every_pair` must stand above all marks of a test.
"""

import functools
import hashlib
import inspect
import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import combinations, product
from math import ceil
from typing import Any

import pytest
from _pytest.mark import ParameterSet

# FUZZ=5 uv run pytest -m slow FILE tries five times as many damaged inputs.
FUZZ = int(os.environ.get("FUZZ", "1"))

Column = tuple[list[str], list[tuple[Any, ...]]]


def in_one_item(test: Callable[..., None]) -> Callable[..., None]:
    """Run all combinations in one item. A note beside a failure says in which it was.

    For cheap tests of many members, where the items would take longer than what they run.
    """
    columns = list(_taken_marks(test))
    names = [name for names, _ in columns for name in names]
    signature = inspect.signature(test)

    @functools.wraps(test)
    def every(**fixtures: Any) -> None:
        for values in product(*(values for _, values in columns)):
            one = dict(zip(names, (v for value in values for v in value), strict=True))
            try:
                test(**fixtures, **one)
            except BaseException as error:
                error.add_note(f"with {one}")
                raise

    fixtures = [p for name, p in signature.parameters.items() if name not in names]
    every.__signature__ = signature.replace(parameters=fixtures)  # type: ignore[attr-defined]
    return every


def sample(values: Iterable[Any], every: int, keep: Collection[str] = ()) -> list[Any]:
    """Return the values; one in `every` runs by default, and the others with `-m slow` only.

    For families whose members run the same code, so that any member finds a wrong line. The values
    with the smallest hashes of their names are chosen, so a new member displaces at most one other.
    `keep` names further values, which reach code or find a fault that the chosen ones do not.
    """
    values = list(values)
    names = [_name(value) for value in values]
    assert {*keep} <= {*names}, f"keep names no value of {names}"
    candidates = [i for i, value in enumerate(values) if not _is_slow(value)]
    candidates.sort(key=lambda i: _hash(names[i]))
    chosen = set(candidates[: ceil(len(values) / every)])
    chosen |= {i for i, name in enumerate(names) if name in keep}
    return [value if i in chosen else _slow(value) for i, value in enumerate(values)]


def thin_cross_products(items: list[pytest.Item]) -> None:
    """Apply the marker `each_value(keep=())` to the collected cases.

    Of a test with several `parametrize` marks or parametrized fixtures, only so many combinations
    run by default that each value is in one of them. `keep` has the ids of further combinations.
    """
    cases_by_test = defaultdict(list)
    for item in items:
        if item.get_closest_marker("each_value") and not item.get_closest_marker("slow"):
            cases_by_test[item.path, item.originalname].append(item)
    for cases in cases_by_test.values():
        keep = cases[0].get_closest_marker("each_value").kwargs.get("keep", ())
        # The list has one id for each mark or fixture.
        rows = {case.callspec.id: case.callspec._idlist for case in cases}
        chosen = {*cover_values(rows), *keep}
        for case in cases:
            if case.callspec.id not in chosen:
                case.add_marker(pytest.mark.slow)


def cover_values(rows: dict[str, list[str]]) -> list[str]:
    """Return the names of a few rows that together have every value of every column."""
    values = {name: set(enumerate(rows[name])) for name in sorted(rows, key=_hash)}
    missing = set().union(*values.values())
    chosen = []
    while missing:
        best = max(values, key=lambda name: len(values[name] & missing))
        missing -= values[best]
        chosen.append(best)
    return chosen


def _hash(name: str) -> bytes:
    return hashlib.sha256(name.encode()).digest()


def _name(value: Any) -> str:
    """Return a name of a test case that is the same in every process."""
    if isinstance(value, ParameterSet):
        return value.id if isinstance(value.id, str) else _name(tuple(value.values))
    if isinstance(value, tuple):
        return "-".join(map(_name, value))
    return getattr(value, "__name__", None) or re.sub(r" at 0x\w+", "", str(value))


def _is_slow(value: Any) -> bool:
    return isinstance(value, ParameterSet) and any(mark.name == "slow" for mark in value.marks)


def _slow(value: Any) -> Any:
    if isinstance(value, ParameterSet):
        return value._replace(marks=(*value.marks, pytest.mark.slow))
    values = value if isinstance(value, tuple) else (value,)
    return pytest.param(*values, marks=pytest.mark.slow)


def every_pair(test: Callable[..., None]) -> Callable[..., None]:
    """Keep so many combinations that any two values of different marks meet in one of them.

    A wrong branch hangs on one choice or on two that meet, hardly ever on three.
    """
    columns = list(_taken_marks(test))
    names = [name for names, _ in columns for name in names]
    rows = covering([len(values) for _, values in columns])
    values = [
        sum((values[i] for i, (_, values) in zip(row, columns, strict=True)), ()) for row in rows
    ]
    return pytest.mark.parametrize(names, values)(test)


def covering(sizes: list[int]) -> list[tuple[int, ...]]:
    """Rows of one index below each size, in which any two indices of two columns meet.

    The row with the most pairs that have not met comes next, so they are few and always the same.
    """
    rows = {row: set(combinations(enumerate(row), 2)) for row in product(*map(range, sizes))}
    missing = set().union(*rows.values())
    chosen = []
    while missing:
        best = max(rows, key=lambda row: len(rows[row] & missing))
        missing -= rows[best]
        chosen.append(best)
    return chosen


def _taken_marks(test: Any) -> Iterator[Column]:
    """The test's parametrize marks, the outermost first, which it loses."""
    marks = [mark for mark in test.pytestmark if mark.name == "parametrize"]
    test.pytestmark = [mark for mark in test.pytestmark if mark not in marks]
    for mark in reversed(marks):
        names = mark.args[0]
        if isinstance(names, str):
            names = [name.strip() for name in names.split(",")]
        single = len(names) == 1
        sets = [ParameterSet.extract_from(value, force_tuple=single) for value in mark.args[1]]
        yield list(names), [tuple(one.values) for one in sets]
