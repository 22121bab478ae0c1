"""Parse overrides as Hydra will, and accept only those that assign literal values."""

import re
import shlex
from collections.abc import Iterator
from typing import Any, NamedTuple

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from fedlocal.flower.deploy.allow.rules import NotAllowed

# No package (@), subgroup (/) or index. A deletion (~) needs a dotted key.
_ASSIGNMENT = re.compile(r"\+{0,2}(\w+(?:\.\w+)*)=.*|~(\w+(?:\.\w+)+)", re.ASCII)
# Characters of an override that a refusal quotes.
_MAX_QUOTED_CHARS = 120


class ParsedOverride(NamedTuple):
    """A parsed Hydra override.

    Attributes:
        text: The override as it was given.
        key: The dotted key, without a leading `+`.
        value: The value as Hydra reads it; None for a deletion.
    """

    text: str
    key: str
    value: Any


def parse_literal_overrides(line: str) -> list[ParsedOverride]:
    """Parse a shell-quoted line of Hydra overrides, keeping their order.

    Raises:
        NotAllowed: An override is not KEY=VALUE with a literal value.

    >>> parse_literal_overrides("++model.hidden=[8,4]")
    [ParsedOverride(text='++model.hidden=[8,4]', key='model.hidden', value=[8, 4])]
    """
    try:
        texts = shlex.split(line)
    except ValueError:
        raise build_override_refusal(line, "has unbalanced quotes") from None
    parser = OverridesParser.create()
    return [_parse_literal_override(text, parser) for text in texts]


def build_override_refusal(override: str, reason: str) -> NotAllowed:
    """Return the error that refuses the override `override` under the rule `allow.settings`."""
    ellipsis = "..." if len(override) > _MAX_QUOTED_CHARS else ""
    return NotAllowed("settings", f"{override[:_MAX_QUOTED_CHARS]}{ellipsis} {reason}")


def walk_nested(value: Any) -> Iterator[Any]:
    """Yield a value, and all keys and values that are nested in it."""
    yield value
    if isinstance(value, list | dict):
        for inner in [*value, *value.values()] if isinstance(value, dict) else value:
            yield from walk_nested(inner)


def _parse_literal_override(text: str, parser: OverridesParser) -> ParsedOverride:
    """Parse one Hydra override; raise NotAllowed unless it is KEY=VALUE with a literal value."""
    if not (assignment := _ASSIGNMENT.fullmatch(text)):
        raise build_override_refusal(text, "is not of the form KEY=VALUE")
    try:
        value = parser.parse_overrides([text])[0].value()
    except HydraException, RecursionError:
        raise build_override_refusal(text, "cannot be parsed") from None
    if not all(map(_is_literal, [text, *walk_nested(value)])):
        raise build_override_refusal(
            text, "has an interpolation, a sweep or a nested _target_; give a literal"
        )
    return ParsedOverride(text, assignment[1] or assignment[2], value)


def _is_literal(value: object) -> bool:
    """Return whether an override's value is plain data that Hydra will not evaluate.

    Interpolations (`${...}`), sweeps and mappings with a key like `_target_` are not. Nested values
    are not inspected.
    """
    if isinstance(value, dict):
        return not any(re.search(r"\b_\w+_\b", str(key)) for key in value)
    if isinstance(value, str):
        return "${" not in value
    return isinstance(value, list | int | float | None)
