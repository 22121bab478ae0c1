"""`fedlocal-deploy describe`: describe a table, or merge descriptions into columns.json."""

import argparse
import json
import logging
import re
import sys
from pathlib import Path
from typing import Any

from fedlocal.utils.escaping import visible

# Options that count where descriptions are joined, and those that count for a table alone.
OF_ALL = ("drop", "positive", "indicators")
OF_ONE = ("target", "keep", "task", "least", "group", "missing", "units")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of the command."""
    add = parser.add_argument
    add(
        "files", type=Path, nargs="+", metavar="FILE", help="a table, or descriptions of all tables"
    )
    add("--target", metavar="COLUMN", help="to predict (label, y, ... or the last)")
    add("--drop", action="append", metavar="COLUMN", help="no input")
    add("--keep", action="append", metavar="COLUMN", help="an input, whatever its name")
    add("--task", choices=("classes", "numbers"), help="what the target has")
    add("--least", type=int, metavar="N", help="rows that must share a text before it is named (5)")
    add("--group", metavar="COLUMN", help="whose rows stay together, such as those of a patient")
    add("--missing", action="append", metavar="VALUE", help="a code for none: -999, or chol:0")
    add("--units", action="append", metavar="EQUATION", help="as in 'weight: 1 lb = 0.4536 kg'")
    add("--positive", metavar="CLASS", help="of two classes the event")
    add("--indicators", action="store_const", const=True, help="inputs that mark missing numbers")


def describe(options: argparse.Namespace) -> int:
    """Print JSON, and for its user what it holds."""
    ours, handler = logging.getLogger("fedlocal"), _Lines()
    ours.addHandler(handler)
    try:
        text, notes = _described(options)
    except ValueError as error:
        raise ValueError(as_flags(str(error))) from error
    finally:
        ours.removeHandler(handler)
    print(text, end="")
    for note in notes:
        _tell(note)
    return 0


def _described(options: argparse.Namespace) -> tuple[str, list[str]]:
    # Only this command needs torch.
    from fedlocal.data.tables.machines import comparison, description, joining

    files: list[Path] = options.files
    values = {name: getattr(options, name) for name in (*OF_ALL, *OF_ONE)}
    given: dict[str, Any] = {name: value for name, value in values.items() if value is not None}
    if all(file.suffix == ".json" for file in files):
        for name in [name for name in OF_ONE if given.pop(name, None) is not None]:
            _tell(f"--{name} has no effect here; describe each table with it")
        told = {str(file): description.read_description(file) for file in files}
        made = joining.join(told, **given)
        return made.to_json(), [*made.lines(), *comparison.overview_of_all(told, made).lines()]
    if len(files) > 1:
        raise ValueError("give one table to describe, or descriptions to join, which end in .json")
    found, overview = description.described(files[0], **given)
    text = json.dumps(found, indent=1, ensure_ascii=False) + "\n"
    return text, [*description.lines(found), *overview.lines()]


def as_flags(line: str) -> str:
    """Return a line that advises settings of a run with the flags of this command.

    >>> as_flags("say 'dataset.missing=[age:-1]', or dataset.group=id")
    "say --missing 'age:-1', or --group id"
    """
    line = re.sub(r"""'dataset\.(drop|keep|missing|units)=\["?(.*?)"?]'""", r"--\1 '\2'", line)
    return re.sub(r"dataset\.(group|positive)=", r"--\1 ", line)


def _tell(line: str) -> None:
    print(visible(as_flags(line)), file=sys.stderr)


class _Lines(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        _tell(record.getMessage())
