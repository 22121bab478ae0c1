"""Limits on the nesting of YAML files and overrides, which Hydra processes by recursion."""

import re
import sys
from typing import TextIO

import yaml

# Levels of lists and mappings in a file or an override.
MAX_DEPTH = 100
# Values that the aliases of a YAML file may stand for; OmegaConf copies each.
MAX_ALIASED = 10_000_000
# Stack frames that suffice for Hydra to process one level.
_FRAMES = 30
_QUOTED = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|\\.""")


def check_override_depth(override: str) -> None:
    """Raise ValueError if the brackets of an override are nested beyond `MAX_DEPTH`."""
    key, _, value = override.partition("=")
    depth = 0
    for bracket in re.findall(r"[][{}()]", _QUOTED.sub("", value)):
        depth += 1 if bracket in "[{(" else -1
        _ensure_recursion_limit(depth, f"the value of {key[:80]}")


def check_yaml_depth(stream: TextIO) -> None:
    """Refuse a YAML file that is too deep, or too large once its aliases are expanded.

    Raises:
        ValueError: It is beyond `MAX_DEPTH` or `MAX_ALIASED`.
        yaml.YAMLError: The file is not valid YAML.
    """
    # Depth and number of values of each anchor, and of each open collection with its anchor.
    anchors: dict[str | None, tuple[int, int]] = {}
    opened: list[tuple[str | None, int, int]] = [(None, 0, 0)]
    aliased = 0
    for event in yaml.parse(stream, yaml.SafeLoader):
        depth = 0
        size = 1
        if isinstance(event, yaml.CollectionStartEvent):
            _ensure_recursion_limit(len(opened), stream.name)
            # An alias of a collection inside that collection has no end.
            anchors[event.anchor] = MAX_DEPTH, 0
            opened.append((event.anchor, 1, 1))
            continue
        if isinstance(event, yaml.CollectionEndEvent):
            anchor, depth, size = opened.pop()
            anchors[anchor] = depth, size
        elif isinstance(event, yaml.AliasEvent):
            depth, size = anchors.get(event.anchor, (0, 1))
            _ensure_recursion_limit(len(opened) - 1 + depth, stream.name)
            if (aliased := aliased + size) > MAX_ALIASED:
                raise ValueError(
                    f"{stream.name}: its YAML aliases expand to more than {MAX_ALIASED:,} values,"
                    " which is the limit; keep large data in a separate file"
                )
        anchor, deepest, total = opened[-1]
        opened[-1] = anchor, max(deepest, depth + 1), total + size


def _ensure_recursion_limit(depth: int, name: str) -> None:
    """Increase Python's recursion limit for a nesting depth; raise ValueError if too deep.

    `name` is the file or override that the error message names.
    """
    if depth > MAX_DEPTH:
        raise ValueError(
            f"{name} is nested more than {MAX_DEPTH} levels deep, which is the limit; check its"
            " brackets, or flatten it"
        )
    if depth * _FRAMES > sys.getrecursionlimit() // 2:
        sys.setrecursionlimit(2 * MAX_DEPTH * _FRAMES)
