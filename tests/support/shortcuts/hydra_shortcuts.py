"""Shortcuts within Hydra and OmegaConf, which otherwise take a fifth of the tests' time.

Each shortcut gives the library's own result, which `tests/harness/test_hydra_shortcuts.py` checks.
None of them skips any code of fedlocal.
"""

import pickle
from collections import defaultdict
from collections.abc import Callable
from copy import deepcopy
from functools import cache, wraps
from typing import Any

from hydra import version
from hydra._internal import defaults_list
from hydra.core.override_parser import overrides_parser
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.plugins import Plugins
from omegaconf import _utils, base


def install_shortcuts() -> None:
    """Patch both libraries for the rest of this process."""
    # Hydra's search for plugins defines their classes anew, so it must precede the tests' imports.
    Plugins.instance()
    # Only the syntax tree of an interpolation is cached; every access still resolves it.
    base.parse = _utils.parse = cache(base.parse)
    base.Metadata.__deepcopy__ = _copy_metadata
    version._get_version = cache(version._get_version)
    overrides_parser.create_functions = cache(overrides_parser.create_functions)
    OverridesParser.parse_rule = _cache_overrides(OverridesParser.parse_rule)
    defaults_list._create_interpolation_map = _skip_unused_map(
        defaults_list._create_interpolation_map
    )


def _copy_metadata(self: base.Metadata, memo: dict[int, Any]) -> base.Metadata:
    """Copy the two mutable fields of a node's metadata, and share the other fields."""
    result = object.__new__(type(self))
    vars(result).update(vars(self))
    result.flags = dict(self.flags)
    resolved = self.resolver_cache
    result.resolver_cache = deepcopy(resolved, memo) if resolved else defaultdict(dict)
    return result


def _cache_overrides(parse: Callable[..., Any]) -> Callable[..., Any]:
    parsed = dict[tuple[str, str], bytes]()

    @wraps(parse)
    def parse_rule(self: OverridesParser, text: str, rule_name: str) -> Any:
        # A function, such as shuffle(), may give another result in each call.
        if "(" in text:
            return parse(self, text, rule_name)
        if (text, rule_name) not in parsed:
            parsed[text, rule_name] = pickle.dumps(parse(self, text, rule_name))
        return pickle.loads(parsed[text, rule_name])

    return parse_rule


def _skip_unused_map(create: Callable[..., Any]) -> Callable[..., Any]:
    """Hydra builds a map of all choices for each file, but reads it only for interpolations."""

    @wraps(create)
    def create_map(overrides: Any, defaults: list[Any], self_added: bool) -> Any:
        is_used = any("${" in str(vars(entry)) for entry in defaults)
        return create(overrides, defaults, self_added) if is_used else None

    return create_map
