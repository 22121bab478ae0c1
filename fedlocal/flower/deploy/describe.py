"""`fedlocal-deploy describe`: describe a table, or merge descriptions into columns.json."""

import argparse
import json
import logging
import re
import sys
from os import R_OK, access
from os.path import exists
from pathlib import Path
from typing import Any

from fedlocal.flower.deploy.machine_settings import NODE_SETTINGS, require_file
from fedlocal.utils.deviations import accept
from fedlocal.utils.files.reading import read_toml
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.text import escape_control_characters

# Options that also apply when descriptions are merged, and those only for a single table.
COMMON_OPTIONS = ("drop", "positive", "indicators")
SINGLE_TABLE_OPTIONS = ("target", "keep", "task", "least", "group", "missing", "units")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `fedlocal-deploy describe` to its parser."""
    add = parser.add_argument
    add(
        "files",
        type=Path,
        nargs="+",
        metavar="FILE",
        help="one table to describe, or the .json descriptions of all tables to merge",
    )
    add(
        "--target",
        metavar="COLUMN",
        help="column to predict (default: a column named label, y, ..., or else the last column)",
    )
    add("--drop", action="append", metavar="COLUMN", help="exclude this column from the inputs")
    add(
        "--keep",
        action="append",
        metavar="COLUMN",
        help="use this column as an input, whatever its name",
    )
    add(
        "--task",
        choices=("classes", "numbers"),
        help="whether the target holds classes (classification) or numbers (regression)",
    )
    add(
        "--least",
        type=int,
        metavar="N",
        help="minimum number of rows that must share a text value for the description to name it,"
        " and that must differ from a column's most common value for it to have statistics"
        " (default: 5)",
    )
    add(
        "--group",
        type=lambda name: name.lower() != "false" and name,
        metavar="COLUMN",
        help="column whose equal values keep rows together (default: a repeated identifier of"
        " persons, such as patient_id); false treats rows as independent",
    )
    add(
        "--missing",
        action="append",
        metavar="VALUE",
        help="a code for missing values, in all columns (-999) or in one column (chol:0)",
    )
    add(
        "--units",
        action="append",
        metavar="EQUATION",
        help="a unit conversion, as in 'weight: 1 lb = 0.4536 kg'",
    )
    add(
        "--node",
        type=Path,
        metavar="FOLDER",
        help="the node that holds the table; one with a privacy budget refuses (default: any node"
        " around the table, next to it, or in the working directory)",
    )
    add("--accept", action="append", metavar="NAME", help="accept what a refusal names")
    add("--positive", metavar="CLASS", help="the positive class in binary classification")
    add(
        "--indicators",
        action="store_const",
        const=True,
        help="add indicator inputs that mark missing numbers",
    )


def run_describe(options: argparse.Namespace) -> int:
    """Run `fedlocal-deploy describe`, and return the exit code 0.

    Given a table, it computes shareable summary statistics. Given the sites' JSON statistics, it
    merges them into one preprocessing. The JSON result goes to stdout, and a summary to stderr.
    """
    logger = logging.getLogger("fedlocal")
    handler = _SettingsAsFlagsLogHandler()
    logger.addHandler(handler)
    try:
        with accept(*options.accept or ()):
            text, notes = _compute_or_merge_table_stats(options)
    except ValueError as error:
        raise ValueError(rewrite_as_flags(str(error))) from error
    finally:
        logger.removeHandler(handler)
    print(text, end="")
    for note in notes:
        _print_with_settings_as_flags(note)
    return 0


def _compute_or_merge_table_stats(options: argparse.Namespace) -> tuple[str, list[str]]:
    """Compute one table's summary statistics, or merge JSON statistics into a preprocessing.

    Merging happens if all of `options.files` are .json files.

    Returns:
        The result as JSON text, and lines that summarize it for the user.
    """
    # Only this command needs torch.
    from fedlocal.data.tables.machines import description, joining

    files: list[Path] = options.files
    values = {name: getattr(options, name) for name in (*COMMON_OPTIONS, *SINGLE_TABLE_OPTIONS)}
    flags: dict[str, Any] = {name: value for name, value in values.items() if value is not None}
    if all(file.suffix == ".json" for file in files):
        for name in [name for name in SINGLE_TABLE_OPTIONS if flags.pop(name, None) is not None]:
            _print_with_settings_as_flags(
                f"--{name} has no effect here; pass it when you describe each table"
            )
        descriptions = {str(file): description.read_table_statistics(file) for file in files}
        merged = joining.build_shared_preprocessing(descriptions, **flags)
        return merged.to_json(), [
            *merged.lines(),
            *joining.build_joint_overview(descriptions, merged).format_table(),
        ]
    if len(files) > 1:
        raise ValueError("give one table to describe, or several .json descriptions to merge")
    _check_table_has_no_privacy_budget(files[0], options.node)
    table_description, overview = description.describe_table_with_overview(files[0], **flags)
    text = json.dumps(table_description, indent=1, ensure_ascii=False) + "\n"
    return text, [
        *description.describe_disclosed_statistics(table_description),
        *overview.format_table(),
    ]


def _check_table_has_no_privacy_budget(table: Path, node_folder: Path | None) -> None:
    """Raise ValueError if the table may belong to a node with a privacy budget.

    Exact statistics of the table would bypass that budget. This looks at the node.toml in the
    folder `node_folder`, if given, and in the table's parent folders. Without either, it looks in
    the working directory, its subfolders, and the folders next to the table.
    """
    if node_folder is not None:
        require_file(node_folder / NODE_SETTINGS)
    enclosing = [parent for parent in table.absolute().parents if exists(parent / NODE_SETTINGS)]
    nearby = [Path(), *Path().glob("*/"), *table.parent.glob("*/")]
    candidates = [node_folder, *enclosing] if node_folder else (enclosing or nearby)
    hint = (
        "" if node_folder or enclosing else ", or give --node if the table belongs to another node"
    )
    for folder in candidates:
        file = folder / NODE_SETTINGS
        # A budget counts even if other rules are invalid.
        if access(file, R_OK) and "allow.epsilon" in flatten(read_toml(file)):
            raise ValueError(
                f"{file} has a privacy budget, which the exact statistics of a description would"
                f" bypass; use its file of public knowledge{hint}"
            )


def rewrite_as_flags(line: str) -> str:
    """Rewrite the `dataset.*` settings in a message as flags of `fedlocal-deploy describe`.

    >>> rewrite_as_flags("say 'dataset.missing=[age:-1]', or dataset.group=id")
    "say --missing 'age:-1', or --group id"
    """
    line = re.sub(r"""'dataset\.(drop|keep|missing|units)=\["?(.*?)"?]'""", r"--\1 '\2'", line)
    line = re.sub(r"set accept=\[(\w+)].*", r"add --accept \1", line)
    return re.sub(r"dataset\.(group|positive|target|task)=", r"--\1 ", line)


def _print_with_settings_as_flags(line: str) -> None:
    """Print a line to stderr, with `dataset.*` settings rewritten as command-line flags."""
    print(escape_control_characters(rewrite_as_flags(line)), file=sys.stderr)


class _SettingsAsFlagsLogHandler(logging.Handler):
    """Logging handler that prints to stderr, with `dataset.*` settings rewritten as CLI flags."""

    def emit(self, record: logging.LogRecord) -> None:
        _print_with_settings_as_flags(record.getMessage())
