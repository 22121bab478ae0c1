"""Check that all machines have the same columns, scaling and order of classes."""

import json
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

from fedlocal.data.tables.columns import listed
from fedlocal.data.tables.inputs import Category, Kind, Number
from fedlocal.data.tables.preparation import Preparation
from fedlocal.data.tables.units import common_unit
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def outline(preparation: Preparation | None, tested: int | None = None, **facts: object) -> str:
    """Return what all machines must agree on, as JSON: names, categories and scaling; no rows.

    `tested` is how many examples the machine holds out, if its data determine that number.
    Further `facts` are included unless they are empty or false.
    """
    if preparation is None:
        return ""
    target, columns = preparation.target, preparation.columns
    classes = list(target.classes or ())
    notation = preparation.notation
    scaling = [*map(_scaling, columns), preparation.marked, sorted(notation.missing)]
    return json.dumps(
        {
            # Indices need no names: a machine may have them, and another one names.
            "classes": [] if classes == [*map(str, range(len(classes)))] else classes,
            "scaling": [*scaling, (target.mean, target.scale)] if columns else [],
            "columns": [each.name for each in columns],
            "learnt": preparation.learnt,
            "units": notation.units,
            "tested": tested,
            **{key: fact for key, fact in facts.items() if fact},
        }
    )


def _scaling(column: Kind) -> tuple[Any, ...]:
    if isinstance(column, Number):
        return column.mean, column.scale
    return column.values if isinstance(column, Category) else (column.low, column.high, column.fill)


def read_outline(text: str) -> dict[str, Any]:
    """Return what `outline` has written; nothing for "".

    Raises:
        ValueError: The text is not an outline.
    """
    told = json.loads(text or "{}")
    texts = ("classes", "columns", "learnt") if isinstance(told, dict) else ()
    names = [name for key in texts for name in told.get(key, [])] if texts else [0]
    units, tested = (told.get("units", {}), told.get("tested") or 0) if texts else (None, 0)
    names += [*units.values()] if isinstance(units, dict) and isinstance(tested, int) else [0]
    if not all(isinstance(name, str) for name in names):
        raise ValueError(f"no outline of columns and classes: {text[:80]}")
    return told


def check_alike(outlines: Mapping[str, str]) -> None:
    """Refuse machines that would give a model different numbers for the same patient.

    Args:
        outlines: See `outline`, by the machines' names for messages.

    Raises:
        ValueError: One line that names two machines and the remedy.
    """
    told = {machine: read_outline(text) for machine, text in outlines.items()}

    def differing(key: str) -> tuple[str, str, list[str], list[str]] | None:
        known = [(machine, each[key]) for machine, each in told.items() if each.get(key)]
        pairs = ((one, other, a, b) for (one, a), (other, b) in pairwise(known) if a != b)
        return next(pairs, None)

    units = {machine: each.get("units", {}) for machine, each in told.items()}
    for name in {name: None for own in units.values() for name in own}:
        common_unit(name, {machine: own.get(name, "") for machine, own in units.items()})
    if found := differing("scaling"):
        raise ValueError(
            f"{found[0]} and {found[1]} preprocess their tables with different statistics; each"
            " needs the same columns.json"
        )
    if found := differing("classes"):
        one, other, a, b = found
        raise ValueError(
            f"{one} has the classes {listed(a)}, and {other} has {listed(b)}; list all of them in"
            " classes.txt next to the data, the same on every machine"
        )
    if found := differing("columns"):
        one, other, a, b = found
        if sorted(a) == sorted(b):
            raise ValueError(
                f"{one} has the columns {listed(a)}, and {other} has {listed(b)}; `fedlocal-deploy"
                " describe` puts them in the same order"
            )
        log.warning(
            "%s has the columns %s, and %s has %s; the columns are matched by position",
            *(one, listed(a), other, listed(b)),
        )
