"""Keep the settings of an option or recipe from reaching what the user chose in its place.

Only settings that the user did not give are removed.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from inspect import CO_VARKEYWORDS, Parameter, signature
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal._compat.added_keys import (
    PASSED_IF_ACCEPTED,
    PASSED_IF_REQUIRED,
    is_added_key,
    list_added_keys,
)
from fedlocal._compat.recipes_v4 import to_legacy_path
from fedlocal._compat.recipes_v5 import CHANGED_SETTINGS
from fedlocal.config.arguments import format_override_value
from fedlocal.config.baselines import override_key
from fedlocal.config.errors import BUILTIN_TARGET_PREFIXES
from fedlocal.config.natural_partition import get_task_overrides
from fedlocal.config.per_strategy import PER_STRATEGY
from fedlocal.config.target_lookup import locate_target
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.published import PUBLISHED
from fedlocal.utils.run_warnings import get_logger, log_once

log = get_logger(__name__)

_TARGET = "_target_"


class ConfigFile(NamedTuple):
    """One of the YAML files from which Hydra composes a configuration.

    Attributes:
        path: Its name, such as "model/cnn".
        settings: The values that it sets, by their dotted keys in the whole configuration.
        choices: The options that its defaults list selects, by `format_choice_key`.
    """

    path: str
    settings: Mapping[str, Any]
    choices: Mapping[str, Any]

    @property
    def is_recipe(self) -> bool:
        """Whether the file is a recipe: it has a block `published`, or a legacy version."""
        return f"{PUBLISHED}.recipe" in self.settings or to_legacy_path(self.path) != self.path


def drop_added_keys(
    cfg: DictConfig, overrides: Sequence[str], read_files: Callable[[], list[ConfigFile]]
) -> None:
    """Remove keys that later releases added to an option whose `_target_` the user replaced.

    This keeps a target that was written for an earlier release working.

    Args:
        cfg: The configuration of a run; changed in place.
        overrides: The overrides that it was composed from.
        read_files: Returns its files, in the order in which they were merged.
    """
    if not can_have_replaced_options(cfg, overrides):
        return
    files = read_files()
    setters = map_keys_to_files(files)
    unexpected = [key for file in files for key in _list_unpassed_added_keys(cfg, file, setters)]
    for key, legacy_value in _find_changed_settings(cfg, files, setters):
        if is_added_key(key):
            # A recipe's `per_strategy` value is among the overrides.
            overrides = [one for one in overrides if override_key(one) != key]
            if not _is_required(cfg, key):
                unexpected.append(key)
        else:
            OmegaConf.update(cfg, key, legacy_value)
    for key in select_unused_keys(cfg, unexpected, overrides):
        _warn_of_target_default(cfg, key, _read_settings(cfg).get(key))
        delete_key(cfg, key)


def drop_shadowed_per_strategy(
    cfg: DictConfig, overrides: Sequence[str], read_files: Callable[[], list[ConfigFile]]
) -> None:
    """Remove a recipe's `per_strategy` settings whose keys a file extending the recipe sets.

    This concerns only recipes with a legacy version. They had no such settings in release 0.4, so
    the file's values applied. In 0.5 the recipe's values did, so a warning says how to get them.

    Args:
        cfg: The configuration of a run; changed in place.
        overrides: The overrides as they were given.
        read_files: Returns its files, in the order in which they were merged.
    """
    if not has_key(cfg, f"{PUBLISHED}.recipe") or not has_key(cfg, PER_STRATEGY):
        return
    if cfg.hydra.runtime.choices.get("experiment") == cfg[PUBLISHED].recipe:
        return
    files = read_files()
    positions = {key: position for position, file in enumerate(files) for key in file.settings}

    def is_overridden(strategy: str, key: str) -> bool:
        position = positions.get(f"{PER_STRATEGY}.{strategy}.{key}", 0)
        is_repaired = to_legacy_path(files[position].path) != files[position].path
        return is_repaired and positions.get(key, 0) > position

    unresolved: Any = OmegaConf.to_container(cfg, resolve=False)
    by_strategy = unresolved[PER_STRATEGY]
    if not isinstance(by_strategy, dict):
        return
    for strategy, settings in by_strategy.items():
        flat = flatten(settings) if isinstance(settings, dict) else {}
        if overridden := {key for key in flat if is_overridden(strategy, key)}:
            cfg[PER_STRATEGY][strategy] = {k: v for k, v in flat.items() if k not in overridden}
        if strategy != cfg.hydra.runtime.choices.strategy:
            continue
        for key in sorted(overridden):
            file = files[positions[key]]
            full_key = f"{PER_STRATEGY}.{strategy}.{key}"
            is_given = is_set_by_override(key, overrides) or is_set_by_override(full_key, overrides)
            if not is_given and file.settings[key] != flat[key]:
                log_once(
                    log,
                    f"in a new run, {key}={format_override_value(file.settings[key])}"
                    f" of {file.path}.yaml"
                    f" also applies to strategy={strategy}; for the recipe's value, which fedlocal"
                    f" 0.5 used, give +{full_key}={format_override_value(flat[key])}",
                )


def map_keys_to_files(files: Sequence[ConfigFile]) -> dict[str, ConfigFile]:
    """Return the last file that sets each key, which decides its value."""
    return {key: file for file in files for key in file.settings}


def select_unused_keys(cfg: DictConfig, keys: Sequence[str], overrides: Sequence[str]) -> list[str]:
    """Return the distinct keys that no override sets and no setting refers to."""
    untyped = (key for key in dict.fromkeys(keys) if not is_set_by_override(key, overrides))
    return [key for key in untyped if f"${{{key}}}" not in str(_read_settings(cfg))]


def delete_key(cfg: DictConfig, key: str) -> None:
    """Remove a dotted key from a configuration."""
    group, _, name = key.rpartition(".")
    with open_dict(node := OmegaConf.select(cfg, group)):
        del node[name]


def _read_settings(cfg: DictConfig) -> dict[str, Any]:
    """Return the unresolved settings by dotted key, without those of Hydra."""
    written: Any = OmegaConf.to_container(cfg, resolve=False)
    return flatten({key: value for key, value in written.items() if key != "hydra"})


def can_have_replaced_options(cfg: DictConfig, overrides: Sequence[str]) -> bool:
    """Return whether an option or target may be replaced, so that the files must be read again."""
    settings = _read_settings(cfg)
    targets = (str(value) for key, value in settings.items() if key.endswith(_TARGET))
    return (
        bool(cfg.hydra.runtime.choices.get("experiment"))
        or f"{PUBLISHED}.recipe" in settings
        or any(_TARGET in one or "hydra.searchpath" in one for one in overrides)
        or not all(target.startswith(BUILTIN_TARGET_PREFIXES) for target in targets)
    )


def _list_unpassed_added_keys(
    cfg: DictConfig, file: ConfigFile, setters: Mapping[str, ConfigFile]
) -> Iterator[str]:
    """Yield the keys added to an option in later releases that a user's target must not get.

    Args:
        cfg: The configuration of a run.
        file: The file of the option.
        setters: The last file that sets each key.
    """
    for table in (PASSED_IF_ACCEPTED, PASSED_IF_REQUIRED):
        is_passed = is_accepted if table is PASSED_IF_ACCEPTED else _is_required
        for key in list_added_keys(file.path, table):
            # The keys of a nested mapping are set one by one.
            inside = [one for name, one in setters.items() if f"{name}.".startswith(f"{key}.")]
            is_default = {one.path for one in inside} == {file.path} and has_key(cfg, key)
            if is_default and has_other_target(cfg, key.rpartition(".")[0], file):
                if not is_passed(cfg, key):
                    yield key


def _find_changed_settings(
    cfg: DictConfig, files: Sequence[ConfigFile], setters: Mapping[str, ConfigFile]
) -> Iterator[tuple[str, Any]]:
    """Yield (key, legacy value) for each changed default that would reach a user's `_target_`.

    `setters` has the last file that sets each key.
    """
    for target, (key, legacy_value, current_value) in CHANGED_SETTINGS.items():
        group = key.partition(".")[0]
        option_files = [
            file for file in files if file.settings.get(f"{group}.{_TARGET}") == target
        ][:1]
        if (
            not option_files
            or key not in setters
            or is_set_by_override(key, get_task_overrides(cfg))
        ):
            continue
        is_default = has_key(cfg, key) and (setters[key] in option_files or setters[key].is_recipe)
        if is_default and has_other_target(cfg, group, *option_files):
            if OmegaConf.select(cfg, key) == current_value:
                yield key, legacy_value


def has_key(cfg: DictConfig, key: str) -> bool:
    """Return whether a configuration has a dotted key."""
    group, _, name = key.rpartition(".")
    node = OmegaConf.select(cfg, group, throw_on_resolution_failure=False)
    return isinstance(node, DictConfig) and name in node.keys()


def has_other_target(cfg: DictConfig, group: str, *files: ConfigFile) -> bool:
    """Return whether a group has an importable `_target_` that none of the files set."""
    key = f"{group}.{_TARGET}"
    target = OmegaConf.select(cfg, key, throw_on_resolution_failure=False)
    originals = [file.settings[key] for file in files if key in file.settings]
    if target is None or target in originals:
        return False
    try:
        return all(
            locate_target(group, one) is not locate_target(group, target) for one in originals
        )
    except ValueError:
        # Building the run reports it.
        return False


def is_set_by_override(key: str, overrides: Sequence[str]) -> bool:
    """Return whether an override sets a key, a part of it, or a mapping that contains it."""
    entry = re.compile(rf"[{{,]\s*{re.escape(key.rpartition('.')[2])}\s*:")
    return any(
        f"{typed}.".startswith(f"{key}.") or (key.startswith(f"{typed}.") and entry.search(one))
        for one, typed in zip(overrides, map(override_key, overrides), strict=True)
    )


def is_accepted(cfg: DictConfig, key: str) -> bool:
    """Return whether the target of a key's group takes the key."""
    # It imports torch, which help and completion do not need.
    from fedlocal.config.type_checks import is_accepted_key

    group, _, name = key.rpartition(".")
    try:
        return is_accepted_key(group, OmegaConf.select(cfg, group), name)
    except ValueError:
        # Building the run reports a target that cannot be imported.
        return True


def _is_required(cfg: DictConfig, key: str) -> bool:
    """Return whether a target has no default for a key, or looks it up in its `**kwargs`."""
    if (parameter := _find_parameter(cfg, key)) is not None:
        return parameter.default is Parameter.empty
    target = _find_target(cfg, key)
    code = getattr(target.__init__ if isinstance(target, type) else target, "__code__", None)
    has_kwargs = code is not None and bool(code.co_flags & CO_VARKEYWORDS)
    return has_kwargs and key.rpartition(".")[2] in getattr(code, "co_consts", ())


def _find_target(cfg: DictConfig, key: str) -> Any:
    """Return the class or function that gets a key; None if it cannot be imported."""
    group = key.rpartition(".")[0]
    try:
        return locate_target(group, OmegaConf.select(cfg, f"{group}.{_TARGET}"))
    except ValueError:
        return None


def _find_parameter(cfg: DictConfig, key: str) -> Parameter | None:
    """Return the parameter that a key sets; None if the target names none."""
    try:
        return signature(_find_target(cfg, key)).parameters.get(key.rpartition(".")[2])
    except (TypeError, ValueError):
        return None


def _warn_of_target_default(cfg: DictConfig, key: str, value: Any) -> None:
    """Warn if a target's own default differs from the value in the option."""
    if (parameter := _find_parameter(cfg, key)) is not None and parameter.default != value:
        target = OmegaConf.select(cfg, f"{key.rpartition('.')[0]}.{_TARGET}")
        log_once(
            log,
            f"in a new run, {target} keeps its own default {parameter.name}={parameter.default!r};"
            f" for the default of the option, give {key}={format_override_value(value)}",
        )
