"""Migrate the files that describe tables: preparations, and the descriptions of sites' tables."""

import re
from typing import Any


def _complete_preparation(content: dict[str, Any]) -> dict[str, Any]:
    """Add the keys that preparation.json and columns.json have gained in format 4."""
    return {
        "learnt": _list_fitted_statistics(content["target"], content["columns"]),
        "notation": {"units": _parse_units(content["source"])},
        "marked": [],
        "group": None,
        "layouts": {},
    } | content


def _list_fitted_statistics(target: dict[str, Any], columns: list[dict[str, Any]]) -> list[str]:
    """Name what a preparation of format 3 took from the training rows, which was all it could."""
    has_classes = target["classes"] is not None
    usage = {
        "means, deviations and medians of numbers": any(
            column.get("scale", 1) != 1 for column in columns
        ),
        "categories of texts": any("values" in column for column in columns),
        "names of classes": has_classes,
        "mean and deviation of the target": not has_classes and target["scale"] != 1,
        "the choice of columns": True,
    }
    return [statistic for statistic, is_used in usage.items() if is_used]


def _parse_units(source: str) -> dict[str, str]:
    """Return each column's unit, which format 3 records only in the free text of `source`.

    >>> _parse_units("t.csv (separated by tabs, dose in mg)")
    {'dose': 'mg'}
    """
    notes = re.findall(r"(?:\(|[,;] )(.+?) in (\S+?)(?=[,;] |\)$)", source)
    return {name.rpartition(", ")[2]: unit for name, unit in reversed(notes)}


def _complete_table_description(content: dict[str, Any]) -> dict[str, Any]:
    """Add the keys that the output of `fedlocal-deploy describe TABLE` has gained in format 4."""
    defaults = {"group": None, "groups": None, "positive": None, "indicators": False}
    return {"notation": {}} | defaults | content


STEPS = (
    ("preparation", 4, _complete_preparation),
    ("table_description", 4, _complete_table_description),
)
