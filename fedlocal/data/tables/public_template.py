"""Write a template of the public-knowledge file for the user to fill in."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.heart_disease import CATEGORY_LEVELS, COLUMNS
from fedlocal.data.tables.source import RawTableDataset

TEMPLATE_INSTRUCTIONS = (
    "Fill in what is publicly known, without looking at the rows: the smallest and the largest"
    " value of a numeric column, and all categories of any other column. Columns that stay empty"
    " are left out."
)


def build_column_metadata_template(dataset: Dataset) -> str:
    """Return a JSON template of a table's column names, for the user to add public ranges.

    It holds nothing from the rows, and `fedlocal.data.tables.public` reads it. The result is
    "" for data without columns.
    """
    table = dataset.unprepared
    if isinstance(table, RawTableDataset):
        rows = table.draft.rows
        non_inputs = (rows.target, rows.roles.client, rows.roles.group, rows.roles.split_by)
        return _format_template(
            {str(name): [] for name in rows.frame if name not in non_inputs}, rows.target
        )
    if dataset.preparation is not None:
        # The tables are on other machines.
        preparation = dataset.preparation
        return _format_template(
            {column.name: [] for column in preparation.columns}, preparation.target.name
        )
    if dataset.name == "heart_disease":
        return _format_template({name: CATEGORY_LEVELS.get(name, []) for name in COLUMNS})
    return ""


def _format_template(columns: Mapping[str, Sequence[Any]], target: str | None = None) -> str:
    """Format the JSON template in which a user fills in public column ranges and categories.

    `columns` maps each column name to its prefilled values, and gets one line per column. The
    column `target`, if given, gets an empty entry.
    """
    lines = [f"  {_dump_json(name)}: {_dump_json(values)}" for name, values in columns.items()]
    content = (
        f'{{\n "about": {_dump_json(TEMPLATE_INSTRUCTIONS)},\n "columns": {{\n'
        + ",\n".join(lines)
        + "\n }"
    )
    if target is not None:
        content += f',\n "target": {{{_dump_json(target)}: []}}'
    return content + "\n}\n"


def _dump_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)
