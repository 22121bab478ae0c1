"""Resolve American spellings in overrides and files to the keys that runs store.

A key is an alias only if the `_target_` next to it is fedlocal's own and accepts that alias.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.settings.known_keys import is_builtin_target
from fedlocal.settings.merging import ConfigFile
from fedlocal.settings.overrides import (
    delete_key,
    flatten_unresolved,
    format_override_value,
    has_key,
    override_key,
    parse_override,
)
from fedlocal.settings.per_strategy import PER_STRATEGY, parse_strategy_setting
from fedlocal.settings.targets import locate_target
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.spelling import (
    ACCEPTED_ALIASES,
    ALIAS_PATTERN,
    STORED_SPELLINGS,
    describe_spelling_clash,
    to_stored_spelling,
)

# Keys whose values have aliases.
_KEYS_WITH_VALUE_ALIASES = ("before", "executor")
_REFERENCE = re.compile(r"(?:(?<=\$\{)|(?<=\$\\\{)|(?<=\{oc\.select:))[\w.]+")


def respell_files_and_overrides(
    cfg: DictConfig, files: Sequence[ConfigFile], overrides: Sequence[str]
) -> list[str]:
    """Respell the settings of the user's files in `cfg`, and return the respelled overrides.

    Raises:
        ValueError: One file, or the overrides, have a key in both spellings.
    """
    own = [file for file in files if ALIAS_PATTERN.search(file.own_text or "")]
    if not own and not any(map(ALIAS_PATTERN.search, overrides)):
        return [*overrides]
    parsed = (one for one in map(parse_override, overrides) if not one.is_sweep_override())
    typed = flatten({one.key_or_group: one.value() for one in parsed})
    aliases = _SpellingTranslator(flatten_unresolved(cfg) | typed)
    for file in own:
        later = {key for one in files[files.index(file) + 1 :] for key in one.settings}
        keys = aliases.resolve_keys([*file.settings])
        for stored, (key, value) in zip(keys, file.settings.items(), strict=True):
            if key.startswith(PER_STRATEGY):
                continue
            prefixes = accumulate(key.split("."), "{}.{}".format)
            alias = next((one for one in prefixes if not stored.startswith(one)), "")
            if alias and has_key(cfg, alias):
                delete_key(cfg, alias)
            new = aliases.resolve_value(stored, value)
            if (stored, new) != (key, value) and stored not in later:
                OmegaConf.update(cfg, stored, new, merge=False, force_add=True)
    # This refuses a key in both spellings.
    aliases.resolve_keys([*map(override_key, overrides)])
    return [*map(aliases.resolve_override, overrides)]


@dataclass(frozen=True)
class _SpellingTranslator:
    """Translates American spellings in config keys and values to the British ones that runs store.

    For example, `strategy.optimizer` is an alias of `strategy.optimiser`.

    Attributes:
        settings: The flattened configuration, whose `_target_` values decide which aliases apply.
    """

    settings: Mapping[str, Any]

    def resolve_override(self, override: str) -> str:
        """Return an override in the stored spelling."""
        if not ALIAS_PATTERN.search(override):
            return override
        head, equals, text = override.partition("=")
        key = self._resolve_key(override_key(override))
        if text.startswith("{"):
            value = parse_override(override).value()
            stored = self.resolve_value(key, value)
            text = text if stored == value else format_override_value(stored)
        else:
            text = self.resolve_value(key, text)
        return head.replace(override_key(override), key) + equals + text

    def resolve_value(self, key: str, value: Any) -> Any:
        """Return the value of a key with its nested keys and references in the stored spelling."""
        if not ALIAS_PATTERN.search(str(value)):
            return value
        if isinstance(value, list):
            return [one if isinstance(one, dict) else self.resolve_value(key, one) for one in value]
        if isinstance(value, dict):
            prefix = key and f"{key}."
            keys = self.resolve_keys([f"{prefix}{name}" for name in value])
            return {
                full[len(prefix) :] if isinstance(name, str) else name: self.resolve_value(full, x)
                for full, (name, x) in zip(keys, value.items(), strict=True)
            }
        if not isinstance(value, str):
            return value
        group, _, name = key.rpartition(".")
        if name in _KEYS_WITH_VALUE_ALIASES and self._find_target(group):
            value = ALIAS_PATTERN.sub(_respell_outside_braces, value)
        return _REFERENCE.sub(lambda found: self._resolve_key(found[0]), value)

    def resolve_keys(self, keys: Sequence[str]) -> list[str]:
        """Return keys in the stored spelling; raise ValueError for a key in both spellings."""
        stored = [*map(self._resolve_key, keys)]
        for key, other in zip(keys, stored, strict=True):
            if key != other and other in keys:
                raise ValueError(describe_spelling_clash(key, other))
        return stored

    def _resolve_key(self, key: str) -> str:
        """Return a dotted key with each alias that its target accepts in the stored spelling."""
        parts = key.split(".")
        for at, part in enumerate(parts):
            if part in STORED_SPELLINGS and part in ACCEPTED_ALIASES.get(
                self._find_target(".".join(parts[:at])), ()
            ):
                parts[at] = STORED_SPELLINGS[part]
        return ".".join(parts)

    def _find_target(self, group: str) -> object:
        """Return the function or class of a group; None if it is not in fedlocal's packages."""
        key = f"{group}._target_"
        if key not in self.settings and (setting := parse_strategy_setting(f"{key}=")):
            key = setting.key
        paths = [
            path for one, path in self.settings.items() if key in (one, to_stored_spelling(one))
        ]
        # Building the run reports a wrong path.
        with suppress(ValueError):
            if paths and is_builtin_target(paths[-1]):
                return locate_target(group, paths[-1])


def _respell_outside_braces(match: re.Match[str]) -> str:
    """Return the stored spelling of a word, unless braces show that it may be the user's name."""
    before = match.string[: match.start()]
    return match[0] if before.count("{") > before.count("}") else STORED_SPELLINGS[match[0]]
