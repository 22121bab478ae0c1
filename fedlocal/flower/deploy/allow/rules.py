"""The rules of a site: the section [allow] of its node.toml."""

import json
import re
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cache
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from warnings import catch_warnings

from fedlocal.flower.deploy.machine_settings import NODE_SETTINGS, ConfigValue
from fedlocal.flower.deploy.submissions import store_app
from fedlocal.flower.limits.settings import KEYS as LIMIT_KEYS
from fedlocal.flower.limits.settings import NO_LIMITS, Limits, parse_privacy_limits
from fedlocal.utils.files.reading import read_toml
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.text import escape_control_characters

SECTION = "allow"
KEYS = ("apps", "secure_aggregation", "scores", "settings", *LIMIT_KEYS)
# Under these keys any setting could follow, and `_target_` needs its value.
_SETTING = re.compile(
    r"(?!(hydra|per_strategy)\b)[A-Za-z][\w-]*(\.[A-Za-z0-9][\w-]*)*((\._target_)?=.+)?"
)
# The value of `apps` with which a site accepts any code, and so has no rules.
ANY_APP = "any"
NO_RULES = f'apps = "{ANY_APP}", so the coordinator may run any code here'


@dataclass(frozen=True)
class SiteAllowlist:
    """A site's allowlist of apps and settings, from the section [allow] of its node.toml.

    Attributes:
        apps: SHA-256 hashes of the allowed apps, in lowercase hexadecimal.
        secure_aggregation: Whether every run must use secure aggregation.
        scores: Whether the site may send unmasked evaluation scores under secure aggregation.
        settings: Further accepted settings: KEY for any literal value, or KEY=VALUE for one.
        limits: Privacy restrictions, such as a budget, which the ClientApp enforces on the built
            run and on each request.
    """

    apps: frozenset[str]
    secure_aggregation: bool = False
    scores: bool = False
    settings: frozenset[str] = frozenset()
    limits: Limits = NO_LIMITS

    def __str__(self) -> str:
        apps = ", ".join(app[:12] for app in sorted(self.apps)) or "none"
        masks = "required" if self.secure_aggregation else "not required"
        scores = "allowed" if self.scores else "refused"
        values = {key: getattr(self.limits, key) for key in self.limits.list_active_keys()}
        limits = "".join(f"; {k} {json.dumps(v, ensure_ascii=False)}" for k, v in values.items())
        return f"apps {apps}; secure aggregation {masks}; scores in secure runs {scores}{limits}"


class NotAllowed(Exception):
    """A task may not run. The message names the rule, and is sent to the server."""

    def __init__(self, rule: str, reason: str) -> None:
        """Build the message; `rule` is a key of [allow], or "" for the section as a whole."""
        super().__init__(f"refused by the site's rule {SECTION}{rule and '.'}{rule}: {reason}")


def load_site_allowlist(node_folder: Path) -> SiteAllowlist | None:
    """Read a site's allowlist of apps and settings from the section [allow] of its node.toml.

    Returns None if the site accepts any app.

    Raises:
        ValueError: The rules are missing or invalid, or seem to be in another part of the file.
    """
    file = node_folder / NODE_SETTINGS
    table = read_toml(file) if file.exists() else {}
    section = table.pop(SECTION, None)
    accepts_any = isinstance(section, dict) and section.get("apps") == ANY_APP
    try:
        for key in _find_misplaced_rules(table):
            text = f"{key} has no effect as a rule; rules belong in a section named [{SECTION}]"
            # Without rules, every plain value of [node-config] may be a setting of a user's app.
            value = flatten(table).get(key)
            is_node_setting = key.startswith("node-config.") and isinstance(value, ConfigValue)
            if (section and not accepts_any) or not is_node_setting:
                raise ValueError(text)
            print(escape_control_characters(f"{file}: {text}"), file=sys.stderr)
        if accepts_any and (others := section.keys() - {"apps"}):
            raise ValueError(
                f'apps = "{ANY_APP}" accepts code that can ignore {min(others)}; list hashes'
            )
        if section is not None:
            return None if accepts_any else _parse_rules(section, node_folder)
    except ValueError as error:
        raise ValueError(f"{file}: {error}") from None
    refusal = ValueError(
        f"{file} has no rules, and a site runs only code that its owner has accepted; apps ="
        f' "{ANY_APP}" would accept any code. To accept the built-in methods, add these lines:'
    )
    for line in format_default_rules().splitlines():
        refusal.add_note(line)
    raise refusal


def _find_misplaced_rules(table: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted keys of node.toml that seem meant for its section [allow] but lie outside.

    `table` is the parsed file without that section. In recursive calls it is a nested table, and
    `prefix` is its dotted path.
    """
    # An app may have node settings named like the two rules that only permit more.
    rules = (*KEYS[:2], *LIMIT_KEYS) if prefix == "node-config." else KEYS
    for key, value in table.items():
        name = key.lower().replace("-", "_").removeprefix(f"{SECTION}.")
        if name in (SECTION, *rules) or (not prefix and get_close_matches(name, [SECTION], 1, 0.7)):
            yield prefix + key
        for inner in value if isinstance(value, list) else [value]:
            if isinstance(inner, dict):
                yield from _find_misplaced_rules(inner, f"{prefix}{key}.")


def _parse_rules(section: object, folder: Path) -> SiteAllowlist:
    """Validate and parse the section [allow] of the node.toml in `folder`."""
    if not isinstance(section, dict):
        raise ValueError(f"{SECTION} must be a section [{SECTION}], got {section!r}")
    if unknown := [key for key in section if key not in KEYS]:
        raise ValueError(f"[{SECTION}] has no key {unknown[0]}; its keys are {', '.join(KEYS)}")
    if "apps" not in section:
        raise ValueError(f'[{SECTION}] needs apps = ["HASH"]; `fedlocal-deploy hash` prints a hash')
    hash_format = "hashes of 64 hexadecimal digits, which `fedlocal-deploy hash` prints"
    setting_format = (
        '"KEY" or "KEY=VALUE", without +, hydra, per_strategy or a _target_ without value'
    )
    app_hashes = _read_string_list(section, "apps", re.compile("[0-9a-fA-F]{64}"), hash_format)
    rules = SiteAllowlist(
        frozenset(map(str.lower, app_hashes)),
        _read_flag(section, "secure_aggregation"),
        _read_flag(section, "scores"),
        frozenset(_read_string_list(section, "settings", _SETTING, setting_format)),
        parse_privacy_limits(section, folder),
    )
    # Further settings could import code, or read files that derive from the rows.
    extra = [rule for rule in rules.settings if not rule.startswith("model.initial_weights=")]
    if rules.limits.epsilon and (extra or rules.scores):
        raise ValueError(
            "a budget admits no scores, and no further settings except"
            f' "model.initial_weights=PATH"; remove {min(extra, default="scores = true")}'
        )
    return rules


def _read_string_list(
    section: Mapping[str, Any], key: str, pattern: re.Pattern[str], format_hint: str
) -> list[str]:
    """Return the list of strings under `key` in the [allow] section; [] if the key is absent.

    Raises:
        ValueError: The value is not a list of strings that match `pattern`. The message uses
            `format_hint` to describe valid entries.
    """
    values = section.get(key, [])
    is_list = isinstance(values, list)
    for value in values if is_list else [values]:
        if not (is_list and isinstance(value, str) and pattern.fullmatch(value)):
            raise ValueError(f"{SECTION}.{key} must be a list of {format_hint}; got {value!r}")
    return values


def _read_flag(section: Mapping[str, Any], key: str) -> bool:
    """Return the Boolean `section[key]`, False if absent; raise ValueError for another type."""
    if not isinstance(value := section.get(key, False), bool):
        raise ValueError(f"{SECTION}.{key} must be true or false, got {value!r}")
    return value


def compute_app_hash(app_folder: Path | None) -> str:
    """Return the hash of the app that `fedlocal-deploy run [--app source]` sends to the nodes.

    The hash depends on the files' relative paths and contents, but not on their dates or modes.

    Raises:
        FileNotFoundError: The source is not a folder.
        ValueError: It is too large, or not a valid Flower app.
    """
    return sha256(build_bundle(app_folder)).hexdigest()


@cache
def format_default_rules() -> str:
    """Return the section of a node.toml that accepts the built-in app, and no other."""
    return f'[allow]\napps = ["{compute_app_hash(None)}"]\n'


def build_bundle(app_folder: Path | None) -> bytes:
    """Return the app as a Flower App Bundle, an uncompressed ZIP file with fixed dates.

    `app_folder` is the folder with the user's code; None builds fedlocal's default app.
    """
    from flwr.cli.build import build_fab_from_disk

    with TemporaryDirectory() as folder:
        store_app(app_folder, app := Path(folder, "app"))
        # Flower uses a deprecated name of the package pathspec.
        with catch_warnings(action="ignore", category=DeprecationWarning):
            return build_fab_from_disk(app)
