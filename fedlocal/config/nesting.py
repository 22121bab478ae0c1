"""Limits on the nesting of YAML files and overrides, which Hydra processes by recursion."""

import re
import sys
from functools import cache
from itertools import chain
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

    @cache
    def count_values(node: yaml.Node, depth: int) -> int:
        if isinstance(node, yaml.ScalarNode):
            return 1
        _ensure_recursion_limit(depth, stream.name)
        children = chain(*node.value) if isinstance(node, yaml.MappingNode) else node.value
        return 1 + sum(count_values(child, depth + 1) for child in children)

    try:
        root = yaml.compose(stream, yaml.SafeLoader)
    except RecursionError:
        return _ensure_recursion_limit(MAX_DEPTH + 1, stream.name)
    if root is not None and count_values(root, 1) > MAX_ALIASED:
        raise ValueError(
            f"{stream.name}: its YAML aliases expand to more than {MAX_ALIASED:,} values, which is"
            " the limit; keep large data in a separate file"
        )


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
