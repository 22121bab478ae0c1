"""The surface that a source tree offers to its users.

`add.py` writes it for a release, and `test_surface.py` looks for all of it in today's tree. Named
tuples are listed whether they are public or not, since checkpoints store some of them.
"""

import argparse
import ast
import csv
import inspect
import json
import re
import runpy
import shlex
import sys
import tempfile
import tomllib
import warnings
from annotationlib import Format
from contextlib import chdir, redirect_stderr, redirect_stdout
from importlib import import_module
from io import StringIO
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import yaml

PACKAGES = ("fedlocal", "strategies", "partitions")
NOT_FOR_USERS = {"contributing", "upgrading.md"}
RUN = ("rounds=1", "H=1", "K=2", "device=cpu", "hydra.run.dir=run")


def surface(tree: Path) -> dict[str, Any]:
    """Return the surface of a tree whose packages are the first on the path."""
    found = {name: find(name) for name in sorted(declared(tree))}
    if missing := [name for name, one in found.items() if one is None]:
        raise ImportError(f"these public names cannot be imported: {', '.join(missing)}")
    return {
        "names": {name: described(one) for name, one in found.items()},
        "tuples": tuples_of(tree),
        "conf": conf_of(tree),
        "flags": flags_of(tree),
        "files": files_of(tree),
        "manual": read_manual(tree),
    }


def declared(tree: Path) -> list[str]:
    """Return the packages and the dotted names that a tree declares public in its manual."""
    (script,) = tree.glob("docs/**/public_api.py")
    api = runpy.run_path(str(script))
    return [*api["declared"](), *api["public_names"]()]


def read_manual(tree: Path) -> dict[str, list[str]]:
    """Return the dotted names and the commands in a tree's user docs that need no other file."""
    pages = [tree / "README.md", *tree.glob("docs/**/*.md"), *tree.glob("examples/**/*.*")]
    text = "\n".join(
        page.read_text(encoding="utf-8")
        for page in pages
        if page.suffix in (".md", ".py", ".yaml") and not NOT_FOR_USERS & {*page.parts}
    ).replace("\\\n", " ")
    names = {*re.findall(r"(?<![\w./])(?:fedlocal|strategies|partitions)(?:\.\w+)+", text)}
    for module, members in re.findall(r"from ([\w.]+) import (\([^)]*\)|[\w, ]+)", text):
        if module.startswith(PACKAGES):
            names |= {f"{module}.{one.split()[0]}" for one in re.findall(r"\w[\w ]*", members)}
    commands = {*re.findall(r"(?m)(?:^ *|`|run )fedlocal (?:-m )?([^`\n#]*=[^`\n#]*)", text)}
    return {
        "names": sorted(name for name in names if find(name) is not None),
        "commands": sorted(" ".join(line.split()) for line in commands if not find_error(line)),
    }


def find_error(command: str) -> str:
    """Return why the first job of a command cannot be composed; "" if it can."""
    from hydra.core.override_parser.overrides_parser import OverridesParser

    from fedlocal.settings.compose import compose

    try:
        first = [
            f"{one.get_key_element()}={next(one.sweep_string_iterator())}"
            if one.is_discrete_sweep()
            else one.input_line
            for one in OverridesParser.create().parse_overrides(shlex.split(command))
        ]
        with redirect_stdout(StringIO()), redirect_stderr(StringIO()):
            compose(shlex.join(first))
    except Exception as error:
        return repr(error)
    return ""


def find(name: str) -> Any:
    """Return what `from MODULE import NAME` gives, or the module of this name; None for neither."""
    module, _, last = name.rpartition(".")
    try:
        return getattr(import_module(module), last) if module else import_module(name)
    except ImportError, AttributeError:
        try:
            return import_module(name)
        except ImportError:
            return None


def described(value: Any) -> dict[str, Any]:
    """Return the parameters of a function or class, and a class's own public members."""
    if isinstance(value, ModuleType) or not callable(value):
        return {}
    about: dict[str, Any] = {"parameters": parameters(value)}
    if isinstance(value, type):
        own = [name for name in (*vars(value), *inspect.get_annotations(value)) if name[0] != "_"]
        members = {name: getattr(value, name, None) for name in dict.fromkeys(own)}
        about["members"] = {name: parameters(one) for name, one in members.items()}
    return about


def parameters(value: Any) -> list[str] | None:
    """Return the names of parameters, with a `*` before those that are taken by name only."""
    try:
        given = inspect.signature(value, annotation_format=Format.FORWARDREF).parameters.values()
    except TypeError, ValueError:
        return None
    return [f"{'*' * (one.kind is one.KEYWORD_ONLY)}{one.name}" for one in given]


def tuples_of(tree: Path) -> dict[str, list[str]]:
    """Return the fields of every NamedTuple of a tree, by its dotted name.

    The sources are parsed, because some modules have side effects when they are imported.
    """
    found = {}
    for path in sorted(path for package in PACKAGES for path in (tree / package).rglob("*.py")):
        module = ".".join(path.relative_to(tree).with_suffix("").parts).removesuffix(".__init__")
        source = path.read_text(encoding="utf-8")
        for node in ast.walk(ast.parse(source)) if "NamedTuple" in source else ():
            if _is_named_tuple(node):
                fields = [line.target for line in node.body if isinstance(line, ast.AnnAssign)]
                found[f"{module}.{node.name}"] = [*map(ast.unparse, fields)]
    return found


def _is_named_tuple(node: ast.AST) -> bool:
    bases = node.bases if isinstance(node, ast.ClassDef) else ()
    return any(ast.unparse(base) in ("NamedTuple", "typing.NamedTuple") for base in bases)


def conf_of(tree: Path) -> dict[str, dict[str, Any]]:
    """Return the keys that every file in conf/ sets, with the value of each `_target_`."""
    found = {}
    for path in sorted((tree / "conf").rglob("*.yaml")):
        name, text = path.relative_to(tree / "conf").with_suffix(""), path.read_text()
        place = () if "@package _global_" in text else name.parts[:-1]
        prefix = "".join(f"{part}." for part in place)
        found[name.as_posix()] = dict(_keys(yaml.safe_load(text), prefix))
    return found


def _keys(value: Any, prefix: str = "") -> Any:
    for key, inner in value.items() if isinstance(value, dict) else ():
        if key not in ("defaults", "hydra"):
            yield f"{prefix}{key}", inner if key == "_target_" else None
            yield from _keys(inner, f"{prefix}{key}.")


def flags_of(tree: Path) -> dict[str, list[str]]:
    """Return the flags of the console scripts that parse their own, and those of subcommands."""
    found = {}
    for name, main in _scripts(tree).items():
        if name == "fedlocal":
            continue
        with mock.patch.object(argparse.ArgumentParser, "parse_args", _stop):
            try:
                main()
            except _Parser as stopped:
                found[name] = sorted(_flags(stopped.args[0]))
    return found


class _Parser(Exception):
    """Ends a command before it begins, with its parser."""


def _stop(parser: argparse.ArgumentParser, *_: Any) -> None:
    raise _Parser(parser)


def _flags(parser: argparse.ArgumentParser, command: str = "") -> Any:
    for action in parser._actions:
        yield from (f"{command}{flag}" for flag in action.option_strings)
        if isinstance(action.choices, dict):
            for name, inner in action.choices.items():
                yield from (name, *_flags(inner, f"{name} "))


def files_of(tree: Path) -> dict[str, list[str]]:
    """Return the columns of metrics.csv and the keys of summary.json of a small run."""
    main = _scripts(tree)["fedlocal"]
    quiet = redirect_stdout(StringIO()), redirect_stderr(StringIO())
    # Windows cannot delete the log file, which Hydra leaves open.
    temporary = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
    with temporary as folder, chdir(folder), quiet[0], quiet[1]:
        with mock.patch("sys.argv", ["fedlocal", *RUN]):
            try:
                main()
            except SystemExit as end:
                assert not end.code, end.code
        with open("run/metrics.csv", newline="") as file:
            columns = next(csv.reader(file))
        summary = json.loads(Path("run/summary.json").read_text())
    return {"metrics.csv": columns, "summary.json": [*summary]}


def _scripts(tree: Path) -> dict[str, Any]:
    project = tomllib.loads((tree / "pyproject.toml").read_text())["project"]
    entries = {name: entry.split(":") for name, entry in project["scripts"].items()}
    return {name: getattr(import_module(module), main) for name, (module, main) in entries.items()}


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    found = surface(Path(sys.argv[1]))
    parts = (
        f"{json.dumps(part)}: {{\n"
        + ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in items.items())
        + "\n}"
        for part, items in found.items()
    )
    print("{" + ",\n".join(parts) + "}")
