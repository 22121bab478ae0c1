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
    is_key_added_after_release,
    list_keys_added_to_option,
)
from fedlocal._compat.recipes_v4 import to_legacy_experiment_path
from fedlocal._compat.recipes_v5 import CHANGED_SETTINGS
from fedlocal.config.arguments import format_override_value
from fedlocal.config.baselines import override_key
from fedlocal.config.errors import BUILTIN_TARGET_PREFIXES
from fedlocal.config.natural_partition import get_unresolved_job_overrides
from fedlocal.config.per_strategy import PER_STRATEGY
from fedlocal.config.target_lookup import locate_target
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.published import PUBLISHED
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)

_TARGET = "_target_"


class ConfigFile(NamedTuple):
    """One of the YAML files from which Hydra composes a configuration.

    Attributes:
        path: Its name, such as "model/cnn".
        settings: The values that it sets, by their dotted keys in the whole configuration.
        choices: The option that its defaults list selects for each config group.
    """

    path: str
    settings: Mapping[str, Any]
    choices: Mapping[str, Any]

    @property
    def is_recipe(self) -> bool:
        """Whether the file is a recipe: it has a block `published`, or a legacy version."""
        return (
            f"{PUBLISHED}.recipe" in self.settings
            or to_legacy_experiment_path(self.path) != self.path
        )


def hide_new_keys_from_custom_targets(
    cfg: DictConfig, overrides: Sequence[str], read_files: Callable[[], list[ConfigFile]]
) -> None:
    """Keep settings that newer fedlocal releases introduced from reaching a user's `_target_`.

    A user may reuse a built-in option, such as `model=mlp`, with a custom `_target_` written for an
    earlier release. To keep that code working, newer keys that it does not expect are removed, and
    changed defaults get their old values. Settings that the user gave stay.

    Args:
        cfg: The configuration of a run; changed in place.
        overrides: The overrides that it was composed from.
        read_files: Returns its files, in the order in which they were merged.
    """
    if not may_have_replaced_components(cfg, overrides):
        return
    files = read_files()
    setters = map_keys_to_files(files)
    unexpected = [key for file in files for key in _list_added_keys_to_drop(cfg, file, setters)]
    for key, legacy_value in _find_legacy_defaults_to_restore(cfg, files, setters):
        if is_key_added_after_release(key):
            # A recipe's `per_strategy` value is among the overrides.
            overrides = [one for one in overrides if override_key(one) != key]
            if not _is_required_by_target(cfg, key):
                unexpected.append(key)
        else:
            OmegaConf.update(cfg, key, legacy_value)
    for key in select_droppable_keys(cfg, unexpected, overrides):
        _warn_if_target_default_differs(cfg, key, _flatten_unresolved_config(cfg).get(key))
        delete_key(cfg, key)


def drop_shadowed_per_strategy(
    cfg: DictConfig, overrides: Sequence[str], read_files: Callable[[], list[ConfigFile]]
) -> None:
    """Let a user's experiment file override the `per_strategy` values of the one that it extends.

    If the user's file sets `lr`, the built-in experiment's `per_strategy.NAME.lr` is removed. This
    concerns only built-in experiments that gained such settings after release 0.4. In 0.5 the
    built-in values prevailed, so a warning says how to get them.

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
        is_repaired = to_legacy_experiment_path(files[position].path) != files[position].path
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
                log_warning_once(
                    log,
                    f"in a new run, {key}={format_override_value(file.settings[key])}"
                    f" of {file.path}.yaml"
                    f" also applies to strategy={strategy}; for the recipe's value, which fedlocal"
                    f" 0.5 used, give +{full_key}={format_override_value(flat[key])}",
                )


def map_keys_to_files(files: Sequence[ConfigFile]) -> dict[str, ConfigFile]:
    """Map each dotted config key to the last of the `files` that sets it, whose value wins."""
    return {key: file for file in files for key in file.settings}


def select_droppable_keys(
    cfg: DictConfig, keys: Sequence[str], overrides: Sequence[str]
) -> list[str]:
    """Return those of the dotted `keys` that can be removed from `cfg`, without duplicates.

    A key must stay if a command-line override sets it, or if a setting refers to it as `${key}`.
    """
    untyped = (key for key in dict.fromkeys(keys) if not is_set_by_override(key, overrides))
    return [key for key in untyped if f"${{{key}}}" not in str(_flatten_unresolved_config(cfg))]


def delete_key(cfg: DictConfig, key: str) -> None:
    """Remove a dotted key from a configuration."""
    group, _, name = key.rpartition(".")
    with open_dict(node := OmegaConf.select(cfg, group)):
        del node[name]


def _flatten_unresolved_config(cfg: DictConfig) -> dict[str, Any]:
    """Return the unresolved settings by dotted key, without those of Hydra."""
    written: Any = OmegaConf.to_container(cfg, resolve=False)
    return flatten({key: value for key, value in written.items() if key != "hydra"})


def may_have_replaced_components(cfg: DictConfig, overrides: Sequence[str]) -> bool:
    """Return whether `cfg` may hold settings meant for a component that the user has replaced.

    This is possible with an experiment file, a custom search path, or an overridden or user-defined
    `_target_`. If this quick test fails, callers need not reread the YAML files to find out.
    """
    settings = _flatten_unresolved_config(cfg)
    targets = (str(value) for key, value in settings.items() if key.endswith(_TARGET))
    return (
        bool(cfg.hydra.runtime.choices.get("experiment"))
        or f"{PUBLISHED}.recipe" in settings
        or any(_TARGET in one or "hydra.searchpath" in one for one in overrides)
        or not all(target.startswith(BUILTIN_TARGET_PREFIXES) for target in targets)
    )


def _list_added_keys_to_drop(
    cfg: DictConfig, file: ConfigFile, file_by_key: Mapping[str, ConfigFile]
) -> Iterator[str]:
    """Yield a built-in option's newer keys that must not be passed to a user's custom `_target_`.

    These keys were added to the option after its first release, so the user's code may not expect
    them. A key that another file overrides is not yielded.

    Args:
        cfg: The configuration of a run.
        file: The YAML file of the option, such as "model/mlp".
        file_by_key: For each dotted key, the last file that sets it.
    """
    for table in (PASSED_IF_ACCEPTED, PASSED_IF_REQUIRED):
        is_passed = is_accepted_by_target if table is PASSED_IF_ACCEPTED else _is_required_by_target
        for key in list_keys_added_to_option(file.path, table):
            # The keys of a nested mapping are set one by one.
            inside = [one for name, one in file_by_key.items() if f"{name}.".startswith(f"{key}.")]
            is_default = {one.path for one in inside} == {file.path} and has_key(cfg, key)
            if is_default and is_group_target_replaced(cfg, key.rpartition(".")[0], file):
                if not is_passed(cfg, key):
                    yield key


def _find_legacy_defaults_to_restore(
    cfg: DictConfig, files: Sequence[ConfigFile], file_by_key: Mapping[str, ConfigFile]
) -> Iterator[tuple[str, Any]]:
    """Yield (key, old value) for defaults that changed in 0.6 and reach a user's `_target_`.

    The user's code may rely on the old default. Values that the user set are not yielded.

    Args:
        cfg: The configuration of a run.
        files: The YAML files from which it was composed.
        file_by_key: For each dotted key, the last file that sets it.
    """
    for target, (key, legacy_value, current_value) in CHANGED_SETTINGS.items():
        group = key.partition(".")[0]
        option_files = [
            file for file in files if file.settings.get(f"{group}.{_TARGET}") == target
        ][:1]
        if (
            not option_files
            or key not in file_by_key
            or is_set_by_override(key, get_unresolved_job_overrides(cfg))
        ):
            continue
        is_default = has_key(cfg, key) and (
            file_by_key[key] in option_files or file_by_key[key].is_recipe
        )
        if is_default and is_group_target_replaced(cfg, group, *option_files):
            if OmegaConf.select(cfg, key) == current_value:
                yield key, legacy_value


def has_key(cfg: DictConfig, key: str) -> bool:
    """Return whether a configuration has a dotted key."""
    group, _, name = key.rpartition(".")
    node = OmegaConf.select(cfg, group, throw_on_resolution_failure=False)
    return isinstance(node, DictConfig) and name in node.keys()


def is_group_target_replaced(cfg: DictConfig, group: str, *files: ConfigFile) -> bool:
    """Return whether the `_target_` of a config group differs from those that `files` give it.

    Two paths to the same object count as equal. Returns False if the comparison fails on an import.
    """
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
    """Return whether any override sets the dotted `key`, directly or indirectly.

    For "model.lora", both `model.lora.rank=4` and `model={lora: ...}` count.
    """
    entry = re.compile(rf"[{{,]\s*{re.escape(key.rpartition('.')[2])}\s*:")
    return any(
        f"{typed}.".startswith(f"{key}.") or (key.startswith(f"{typed}.") and entry.search(one))
        for one, typed in zip(overrides, map(override_key, overrides), strict=True)
    )


def is_accepted_by_target(cfg: DictConfig, key: str) -> bool:
    """Return whether the configured component accepts a dotted key, such as "model.norm".

    The signature of the `_target_` next to the key decides, along with the keys that fedlocal
    handles itself. Returns True if that `_target_` cannot be imported.
    """
    # It imports torch, which help and completion do not need.
    from fedlocal.config.type_checks import is_accepted_key

    group, _, name = key.rpartition(".")
    try:
        return is_accepted_key(group, OmegaConf.select(cfg, group), name)
    except ValueError:
        # Building the run reports a target that cannot be imported.
        return True


def _is_required_by_target(cfg: DictConfig, key: str) -> bool:
    """Return whether the configured component needs a value for a key such as "model.norm".

    It does if its `_target_` has that parameter without a default, or takes `**kwargs` and has the
    name as a string constant in its code.
    """
    if (parameter := _find_target_parameter_for_key(cfg, key)) is not None:
        return parameter.default is Parameter.empty
    target = _import_target_for_key(cfg, key)
    code = getattr(target.__init__ if isinstance(target, type) else target, "__code__", None)
    has_kwargs = code is not None and bool(code.co_flags & CO_VARKEYWORDS)
    return has_kwargs and key.rpartition(".")[2] in getattr(code, "co_consts", ())


def _import_target_for_key(cfg: DictConfig, key: str) -> Any:
    """Import the callable that receives a dotted key: `model._target_` for "model.norm".

    Returns None if it cannot be imported.
    """
    group = key.rpartition(".")[0]
    try:
        return locate_target(group, OmegaConf.select(cfg, f"{group}.{_TARGET}"))
    except ValueError:
        return None


def _find_target_parameter_for_key(cfg: DictConfig, key: str) -> Parameter | None:
    """Return the parameter that a dotted key sets: `norm` of `model._target_` for "model.norm".

    Returns None if there is no such parameter, or if the signature is unavailable.
    """
    try:
        return signature(_import_target_for_key(cfg, key)).parameters.get(key.rpartition(".")[2])
    except (TypeError, ValueError):
        return None


def _warn_if_target_default_differs(cfg: DictConfig, key: str, yaml_default: Any) -> None:
    """Warn if dropping the dotted `key` makes a user's `_target_` run with a different value.

    `yaml_default` is the built-in YAML default, which the default in the user's signature then
    replaces.
    """
    if (
        parameter := _find_target_parameter_for_key(cfg, key)
    ) is not None and parameter.default != yaml_default:
        target = OmegaConf.select(cfg, f"{key.rpartition('.')[0]}.{_TARGET}")
        log_warning_once(
            log,
            f"in a new run, {target} keeps its own default {parameter.name}={parameter.default!r};"
            f" for the default of the option, give {key}={format_override_value(yaml_default)}",
        )
