"""Check the overrides of a message against `accepted.toml`, before anything composes them."""

import ast
import re
import shlex
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from fedlocal.flower.deploy.allow.rules import NotAllowed
from fedlocal.settings.known_keys import parse_import_path
from fedlocal.utils.files.reading import read_toml
from fedlocal.utils.spelling import to_stored_spelling

_ACCEPTED = read_toml(Path(__file__).with_name("accepted.toml"))

# No package (@), subgroup (/) or index. A deletion (~) needs a dotted key.
_ASSIGNMENT = re.compile(r"\+{0,2}(\w+(?:\.\w+)*)=.*|~(\w+(?:\.\w+)+)", re.ASCII)
# Characters of an override that a refusal quotes.
_MAX_QUOTED_CHARS = 120

_DEFINITIONS = (ast.FunctionDef, ast.ClassDef)


def _list_accepted_keys(section: str) -> frozenset[str]:
    """Return the dotted config keys in one section of `accepted.toml`, the override allowlist."""
    groups = _ACCEPTED[section].items()
    return frozenset(f"{group}.{key}".lstrip(".") for group, keys in groups for key in keys.split())


# `accepted.toml` explains each of these tables.
OPTIONS: dict[str, list[str]] = {
    group: text.split() for group, text in _ACCEPTED["options"].items()
}
PLAIN = _list_accepted_keys("plain")
MAPPINGS = _list_accepted_keys("mappings")
OFF = _list_accepted_keys("off")
REPLACED = _list_accepted_keys("replaced")
PATTERNS: dict[str, str] = _ACCEPTED["patterns"]
BOUNDED: dict[str, int] = _ACCEPTED["bounded"]
# Config groups of components that have no option in conf/.
_GROUPS_WITHOUT_OPTIONS = ("callbacks", "extensions")
# Keys with an alias that a rule may have to name; the others are accepted without a rule.
_ALIASED_KEY = re.compile(
    r"(per_strategy\.\w+\.)?(?P<owner>strategy|(up|down)link\.compressor)"
    r"\.(?P<alias>optimizer|quantizer)\b"
)
_ADVICE = "the site can add it to allow.settings"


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


def check_overrides(
    settings: Sequence[ParsedOverride], allowed: Collection[str], files: Mapping[str, bytes]
) -> None:
    """Raise NotAllowed for the first override that the site does not accept.

    `allowed` is the site's `allow.settings`, whose KEY or KEY=VALUE entries extend the built-in
    allowlist. The app's `files`, by path, must define each `_target_`.
    """
    last_by_key = {setting.key: setting for setting in settings}
    datasets = {setting.text for setting in settings if setting.key == "dataset"}
    allowed = {*allowed, *(_resolve_rule_alias(rule, last_by_key) for rule in allowed)}
    for setting in settings:
        # A resumed run keeps the default of the app's own function by deleting the option's key.
        owner = last_by_key.get(f"{setting.key.rpartition('.')[0]}._target_")
        if setting.text[0] == "~" and not (owner and is_defined_in_app(str(owner.value), files)):
            raise build_override_refusal(setting.text, "is not of the form KEY=VALUE")
        if setting.text.lstrip("+") in allowed:
            continue
        _check_dotted_options(setting, allowed, files)
        # A dotted `model.forward` imports code, as a `_target_` does.
        is_forward = setting.key == "model.forward" and isinstance(setting.value, str)
        if setting.key in OPTIONS:
            _check_config_group_option(setting, allowed)
        elif setting.key.endswith("._target_") or (is_forward and "." in setting.value):
            _check_import_target_allowed(setting, files)
        elif setting.key not in allowed:
            _check_key_and_value_allowed(
                setting, last_by_key[setting.key], datasets == {"dataset=on_nodes"}
            )


def _resolve_rule_alias(rule: str, settings: Mapping[str, ParsedOverride]) -> str:
    """Rewrite an allowlist entry to the spelling that the run's config uses for its key.

    For example, `strategy.optimizer` becomes `strategy.optimiser`. The entry is unchanged if the
    key may belong to a user's component, which has no such aliases.

    `settings` has the run's last override of each key.
    """
    if not (match := _ALIASED_KEY.match(rule)):
        return rule
    owner = match["owner"]
    # Unless the compressor's group is given, an experiment or a strategy chooses it.
    own_group = settings.keys() & {owner.partition(".")[0]}
    groups = own_group or settings.keys() & {"strategy", "experiment"}
    is_builtin = all(settings[group].value in OPTIONS[group] for group in groups)
    is_replaced = any(key.endswith(f"{owner}._target_") for key in settings)
    if not (groups and is_builtin) or is_replaced:
        return rule
    return rule[: match.start("alias")] + to_stored_spelling(match["alias"]) + rule[match.end() :]


def _check_dotted_options(
    setting: ParsedOverride, allowed: Collection[str], files: Mapping[str, bytes]
) -> None:
    """Check each `group=module.Name` in an override as the `_target_` that it stands for.

    The group may also be nested, or be set for one strategy.
    """
    text, key, value = setting
    group = key.partition("@")[0]
    group = group.rpartition(".")[2] if group.startswith("per_strategy.") else group
    owner = f"{group}.compressor" if group in ("uplink", "downlink") else group
    for option in value if isinstance(value, list) else [value]:
        rules = f"{key}={option}", f"{owner}._target_={option}"
        if parse_import_path(group, option) and not any(rule in allowed for rule in rules):
            _check_import_target_allowed(ParsedOverride(text, owner, option), files)


def _check_config_group_option(setting: ParsedOverride, allowed: Collection[str]) -> None:
    """Raise NotAllowed unless a config group's option is built in or in `allow.settings`."""
    text, group, value = setting
    for option in value if isinstance(value, list) else [value]:
        is_known = option in (None, *OPTIONS[group]) or parse_import_path(group, option)
        if not is_known and f"{group}={option}" not in allowed:
            raise build_override_refusal(
                text, f"is not an accepted option; {_ADVICE} as {group}=OPTION"
            )


def _check_import_target_allowed(setting: ParsedOverride, files: Mapping[str, bytes]) -> None:
    """Raise NotAllowed if an override, such as a Hydra `_target_`, would import unapproved code.

    It must set a component of the run to a built-in partitioner, or to a function or class defined
    in `files`, the approved app's sources by path.
    """
    text, key, target = setting
    # The server states the partition scheme of a resumed run.
    if key == "partition._target_" and target in _ACCEPTED["schemes"].split():
        return
    if key.partition(".")[0] not in (*OPTIONS, *_GROUPS_WITHOUT_OPTIONS):
        raise build_override_refusal(text, "does not set a component of the run")
    if not isinstance(target, str) or not is_defined_in_app(target, files):
        raise build_override_refusal(
            text, "is not a function or class that this module of the app defines"
        )


def _check_key_and_value_allowed(
    setting: ParsedOverride, final_setting: ParsedOverride, is_on_nodes: bool
) -> None:
    """Raise NotAllowed unless the allowlist `accepted.toml` permits an override's key and value.

    `final_setting` is the override that gives the same key its final value.
    """
    text, key, value = setting
    if not any(key in keys for keys in (PLAIN, MAPPINGS, OFF, REPLACED, PATTERNS, BOUNDED)):
        raise build_override_refusal(text, "has a key that is not accepted")
    if key in BOUNDED and value is not None and value not in range(1, BOUNDED[key] + 1):
        raise build_override_refusal(
            text, f"is not a whole number from 1 to {BOUNDED[key]}; {_ADVICE}"
        )
    # A mapping would be merged, and so set keys below this one.
    if key not in MAPPINGS and any(isinstance(part, dict) for part in _walk_nested(value)):
        raise build_override_refusal(text, "has a mapping as its value; set each key by itself")
    if _may_open_file_or_download(final_setting, is_on_nodes):
        raise build_override_refusal(
            final_setting.text, f"may name a file or a download; {_ADVICE}"
        )


def _may_open_file_or_download(setting: ParsedOverride, is_on_nodes: bool) -> bool:
    """Return whether an override could make the node open a file or start a download.

    With `is_on_nodes` (`dataset=on_nodes`), the node ignores the paths of the server's data.
    """
    _, key, value = setting
    if key in PATTERNS:
        if isinstance(value, list):
            return any(isinstance(part, str) for part in _walk_nested(value))
        return value is not None and not re.fullmatch(PATTERNS[key], str(value))
    is_set = value is not None and value is not False
    return is_set and (key in OFF or (key in REPLACED and not is_on_nodes))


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


def _walk_nested(value: Any) -> Iterator[Any]:
    """Yield a value, and all keys and values that are nested in it."""
    yield value
    if isinstance(value, list | dict):
        for inner in [*value, *value.values()] if isinstance(value, dict) else value:
            yield from _walk_nested(inner)


def _parse_literal_override(text: str, parser: OverridesParser) -> ParsedOverride:
    """Parse one Hydra override; raise NotAllowed unless it is KEY=VALUE with a literal value."""
    if not (assignment := _ASSIGNMENT.fullmatch(text)):
        raise build_override_refusal(text, "is not of the form KEY=VALUE")
    try:
        value = parser.parse_overrides([text])[0].value()
    except HydraException, RecursionError:
        raise build_override_refusal(text, "cannot be parsed") from None
    if not all(map(_is_literal, [text, *_walk_nested(value)])):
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


def is_defined_in_app(target: str, files: Mapping[str, bytes]) -> bool:
    r"""Return whether MODULE.NAME is a public top-level function or class of an app.

    Hydra follows any chain of attributes, so a prefix such as `mine.` would prove nothing.

    >>> files = {"mine.py": b"import os\nfrom os import system\ndef sharp(): ..."}
    >>> [is_defined_in_app(f"mine.{name}", files) for name in ("sharp", "system", "os.system")]
    [True, False, False]
    """
    if not re.fullmatch(r"[A-Za-z]\w*(\.[A-Za-z]\w*)+", target, re.ASCII):
        return False
    *modules, name = target.split(".")
    if _is_shadowed(modules[0], files):
        return False
    for depth in range(1, len(modules)):
        package = "/".join(modules[:depth])
        # An attribute of a package takes precedence over its submodule.
        if (
            f"{package}.py" in files
            or _find_last_binding(modules[depth], package, files) is not None
        ):
            return False
    return isinstance(_find_last_binding(name, "/".join(modules), files), _DEFINITIONS)


def _is_shadowed(module: str, files: Mapping[str, bytes]) -> bool:
    """Return whether importing the top-level `module` could load code from outside the app.

    That code may be in the standard library, already imported, or installed. `files` maps the app's
    file paths to their content.
    """
    if module in sys.stdlib_module_names or module in sys.modules:
        return True
    # An installed package takes precedence over a folder without __init__.py.
    return _get_module_source(module, files) is None and find_spec(module) is not None


def _get_module_source(module: str, files: Mapping[str, bytes]) -> bytes | None:
    """Return the source of an app's module or package, given as `a/b`; None if it is absent."""
    return files.get(f"{module}/__init__.py", files.get(f"{module}.py"))


def _find_last_binding(name: str, module: str, files: Mapping[str, bytes]) -> ast.stmt | None:
    """Return the last top-level statement that may define, assign or import `name`; or None.

    `module` is a path such as `a/b`. Its source is taken from `files`, the app's files by path.
    """
    body = ast.parse(_get_module_source(module, files) or b"").body
    bindings = (statement for statement in reversed(body) if _can_bind_name(statement, name))
    return next(bindings, None)


def _can_bind_name(node: ast.AST, name: str) -> bool:
    """Return whether an AST node may define, assign or import `name` at module level."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return node.name == name
        case ast.Name(ctx=ast.Store()):
            return node.id == name
        case ast.alias():
            return (node.asname or node.name.partition(".")[0]) in (name, "*")
    return any(_can_bind_name(child, name) for child in ast.iter_child_nodes(node))
