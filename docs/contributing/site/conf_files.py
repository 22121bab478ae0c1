"""Read the keys, defaults and comments of a file of `conf/`.

A key's comment stands above it or at the end of its line, and a file's own comment comes first. A
comment `Optional: NAME=EXAMPLE meaning` declares a key that no file sets, by its full name.
"""

import inspect
import re
import warnings
from collections.abc import Iterator
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import griffe
import yaml
from hydra.utils import get_object

GLOBAL_PACKAGE = "# @package _global_"
OPTIONAL_KEY = re.compile(r"^ *# Optional: (\+?([\w.]+)=\S+) (.*(?:\n *# (?!Optional:).*)*)", re.M)
# Instructions to Hydra, which are no settings.
HYDRA_KEYS = ("defaults", "_partial_", "_convert_", "_recursive_")


class Key(NamedTuple):
    """A setting, with its value as the file spells it; an optional key has no value."""

    name: str
    value: str | None
    meaning: str


class ConfFile:
    """A file of `conf/`, whose keys belong to `group` unless the file makes them global."""

    def __init__(self, path: Path, group: str = "") -> None:
        text = path.read_text(encoding="utf-8")
        self._text = text.removeprefix(f"{GLOBAL_PACKAGE}\n")
        self._prefix = f"{group}." if group and text == self._text else ""
        self._lines = OPTIONAL_KEY.sub(_blank_lines, self._text).splitlines()
        self._root = yaml.compose(self._text)
        header = takewhile(lambda line: line.startswith("#"), self._lines)
        self.header = [line[2:] for line in header]

    def list_keys(self) -> list[Key]:
        """Return the keys that the file sets, and then the optional keys that it declares."""
        optional = [
            Key(name, None, f"`{example}` " + re.sub(r"\n *# ", " ", meaning))
            for example, name, meaning in OPTIONAL_KEY.findall(self._text)
        ]
        return [*self._walk_mapping(self._root, self._prefix), *optional]

    def list_choices(self) -> Iterator[Key]:
        """Yield the entries of the defaults list; an entry that is only a path has no name."""
        defaults = _to_dict(self._root).get("defaults")
        for entry in defaults.value if defaults else ():
            if isinstance(entry, yaml.MappingNode):
                group, option = entry.value[0]
                name = group.value.removeprefix("override ")
                yield Key(name, self._read_value(option), self._read_comment(group, option))
            elif entry.value != "_self_":
                yield Key("", entry.value, "")

    def _walk_mapping(self, mapping: yaml.Node | None, prefix: str) -> Iterator[Key]:
        target = _to_dict(mapping).get("_target_")
        documented = _read_docstring(target.value) if target else {}
        for key, value in mapping.value if mapping else ():
            if key.value in HYDRA_KEYS:
                continue
            name = f"{prefix}{key.value}"
            comment = self._read_comment(key, value)
            if not _to_dict(value):
                yield Key(name, self._read_value(value), comment or documented.get(key.value, ""))
                continue
            # The keys of a mapping on one line show its comment themselves.
            if comment and value.end_mark.line > key.start_mark.line:
                yield Key(name, "", comment)
            yield from self._walk_mapping(value, f"{name}.")

    def _read_value(self, node: yaml.Node) -> str:
        return self._text[node.start_mark.index : node.end_mark.index].strip()

    def _read_comment(self, key: yaml.Node, value: yaml.Node) -> str:
        """Return the comment above a key, and that beside it with its aligned continuation."""
        start = key.start_mark
        starts_above = re.compile(f" {{0,{start.column}}}#").match
        above = [*takewhile(starts_above, self._lines[len(self.header) : start.line][::-1])]
        end = value.end_mark if value.end_mark.line == start.line else key.end_mark
        column = self._lines[end.line].find(" #", end.column) + 1
        beside = []
        if column:
            continues = re.compile(f" {{{column}}}#").match
            beside = [self._lines[end.line][column:]]
            beside += takewhile(continues, self._lines[end.line + 1 :])
        return " ".join(line.strip().removeprefix("# ") for line in [*above[::-1], *beside])


def _blank_lines(match: re.Match[str]) -> str:
    return "\n" * match[0].count("\n")


def _to_dict(node: yaml.Node | None) -> dict[str, yaml.Node]:
    items = node.value if isinstance(node, yaml.MappingNode) else ()
    return {key.value: value for key, value in items}


@cache
def _read_docstring(target: str) -> dict[str, str]:
    """Return what a component's docstring says of each argument, and under `_target_` of itself."""
    if not target.startswith(("fedlocal.", "strategies.", "partitions.")):
        return {}
    # Flower's imports warn of other libraries' deprecations.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        component = get_object(target)
    meanings = {"_target_": (inspect.getdoc(component) or "").partition("\n")[0]}
    owners = component.__mro__ if inspect.isclass(component) else [component]
    for owner in reversed(owners):
        for section in griffe.Docstring(owner.__doc__ or "").parse("google", warnings=False):
            if section.kind.value in ("parameters", "attributes"):
                meanings |= {one.name: _adapt_to_yaml(one.description) for one in section.value}
    return meanings


def _adapt_to_yaml(description: str) -> str:
    return re.sub(r"\bNone\b", "null", " ".join(description.split()))
