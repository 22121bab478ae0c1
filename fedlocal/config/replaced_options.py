"""Keep the settings of an option or experiment from reaching what the user chose in its place.

Only settings that the user did not give are removed.
"""

import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from inspect import CO_VARKEYWORDS, Parameter, signature
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import OmegaConfBaseException

from fedlocal._compat.added_keys import PASSED_IF_ACCEPTED, PASSED_IF_REQUIRED, added_keys, is_added
from fedlocal._compat.recipes_v4 import as_legacy_file
from fedlocal._compat.recipes_v5 import CHANGED_SETTINGS
from fedlocal.config.arguments import override_text
from fedlocal.config.baselines import override_key
from fedlocal.config.errors import OURS
from fedlocal.config.missing_keys import OF_EXPERIMENT, OF_RECIPE, record_dropped_keys
from fedlocal.config.own_clients import overrides_of
from fedlocal.config.per_strategy import PER_STRATEGY
from fedlocal.config.target_lookup import locate
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.published import PUBLISHED

log = logging.getLogger(__name__)

_GROUPS = ("dataset", "model", "partition", "augment", "period", "rate")
_TARGET = "_target_"
# Groups whose default option the option of another group may select.
_SELECTED_BY = {
    "partition": ("dataset",),
    "model": ("dataset",),
    "uplink": ("strategy",),
    "downlink": ("strategy",),
}


class ConfigFile(NamedTuple):
    """A file of a composition.

    Attributes:
        path: Its name, such as "model/cnn".
        settings: The values that it sets, by their dotted keys in the whole configuration.
        choices: The options that its defaults list selects, by group.
    """

    path: str
    settings: Mapping[str, Any]
    choices: Mapping[str, Any]

    @property
    def is_recipe(self) -> bool:
        """Whether the file has a block `published`, or was changed to follow its source."""
        return f"{PUBLISHED}.recipe" in self.settings or as_legacy_file(self.path) != self.path


def drop_foreign_settings(
    cfg: DictConfig, compose: Callable[[tuple[str, ...]], DictConfig]
) -> None:
    """Remove the recipe's settings that a typed option lacks, such as `norm` for `model=cnn`.

    Args:
        cfg: The configuration of a run; changed in place if it has a block `published`.
        compose: Returns the configuration of some overrides.
    """
    block = cfg.get(PUBLISHED)
    if not isinstance(block, DictConfig) or "sources" not in block or "recipe" not in block:
        return
    typed = {*map(override_key, overrides_of(cfg))}
    for group in _GROUPS:
        if group not in typed or not (option := cfg.hydra.runtime.choices.get(group)):
            continue
        stated = compose((f"experiment={block.recipe}",)).get(group) or {}
        offered = compose((f"{group}={option}",))[group].keys()
        with open_dict(cfg):
            for key in ({*stated} & {*cfg[group]}) - {*offered}:
                if f"{group}.{key}" not in typed:
                    del cfg[group][key]
                    record_dropped_keys(cfg, OF_RECIPE, [f"{group}.{key}"])


def drop_unexpected_settings(
    cfg: DictConfig, overrides: Sequence[str], read_files: Callable[[], list[ConfigFile]]
) -> None:
    """Remove the settings that were written for another `_target_` than the one that runs.

    These are a recipe's settings of a part that the user replaced, and the keys that an option
    gained after users could replace its `_target_`.

    Args:
        cfg: The configuration of a run; changed in place.
        overrides: The overrides that it was composed from.
        read_files: Returns its files, in the order in which they were merged.
    """
    written: Any = OmegaConf.to_container(cfg, resolve=False)
    settings = flatten({key: value for key, value in written.items() if key != "hydra"})
    if not _may_replace(settings, overrides, cfg.hydra.runtime.choices):
        return
    files, text = read_files(), str(settings)
    # The last file that sets a key decides its value.
    setters = {key: file for file in files for key in file.settings}
    of_recipe = [
        key for key in _of_replaced_parts(cfg, files, setters) if not _is_accepted(cfg, key)
    ]
    unexpected = [
        *of_recipe,
        *(key for file in files for key in _of_later_releases(cfg, file, setters)),
    ]
    for key, former in _find_changed_settings(cfg, files, setters):
        if is_added(key):
            # A recipe's `per_strategy` value is among the overrides.
            overrides = [one for one in overrides if override_key(one) != key]
            unexpected += [] if _is_required(cfg, key) else [key]
        else:
            OmegaConf.update(cfg, key, former)
    for key in dict.fromkeys(unexpected):
        if not _is_typed(key, overrides) and f"${{{key}}}" not in text:
            group, _, name = key.rpartition(".")
            _warn_of_own_default(cfg, key, settings.get(key))
            with open_dict(node := OmegaConf.select(cfg, group)):
                del node[name]
            record_dropped_keys(cfg, OF_RECIPE, [key] * (key in of_recipe))


def drop_experiment_settings(cfg: DictConfig, read_files: Callable[[], list[ConfigFile]]) -> None:
    """Remove an experiment's keys of replaced options, if the run would refuse these keys.

    A key that the user types too stays. It is still recorded, for a sweep over the options.

    Args:
        cfg: The configuration of a run; changed in place.
        read_files: Returns its files, in the order in which they were merged.
    """
    if not cfg.hydra.runtime.choices.get("experiment"):
        return
    overrides = overrides_of(cfg)
    keys = _list_foreign_keys(cfg, read_files())
    refused = {key: part for key in keys if (part := _find_refused_part(cfg, key))}
    record_dropped_keys(cfg, OF_EXPERIMENT, refused)
    for part in {*refused.values()}:
        if not _is_typed(part, overrides):
            group, _, name = part.rpartition(".")
            with open_dict(node := OmegaConf.select(cfg, group)):
                del node[name]


def _list_foreign_keys(cfg: DictConfig, files: Sequence[ConfigFile]) -> Iterator[str]:
    """Yield the keys that only experiments set, in groups whose option was chosen afterwards."""
    experiments = [file for file in files if file.path.startswith("experiment/")]
    offered = {key for file in files if file not in experiments for key in file.settings}
    choices = cfg.hydra.runtime.choices
    typed = {override_key(one).partition("@")[0] for one in overrides_of(cfg)}
    places = {key: place for place, file in enumerate(experiments) for key in file.settings}
    for key, place in places.items():
        group = key.partition(".")[0]
        if key in offered or group not in choices.keys():
            continue
        later = {name for file in experiments[place + 1 :] for name in file.choices}
        own = [file.choices[group] for file in experiments[: place + 1] if group in file.choices]
        deciders = {group} if own else {group, *_SELECTED_BY.get(group, ())}
        if deciders & (typed | later) and own[-1:] != [choices[group]]:
            yield key


def _find_refused_part(cfg: DictConfig, key: str) -> str | None:
    """Return the key, or the mapping around it, that its target does not take; None if it does."""
    # It imports torch, which help and completion do not need.
    from fedlocal.config.type_checks import list_accepted_keys

    group, *names = key.split(".")
    for name in names:
        if name.startswith("_") or not _has(cfg, f"{group}.{name}"):
            return None
        try:
            if name not in list_accepted_keys(group, OmegaConf.select(cfg, group), [name]):
                return f"{group}.{name}"
        except (ValueError, OmegaConfBaseException):
            # Building the run reports a target that is missing or cannot be imported.
            return None
        group = f"{group}.{name}"
    return None


def drop_overridden_method_settings(
    cfg: DictConfig, overrides: Sequence[str], read_files: Callable[[], list[ConfigFile]]
) -> None:
    """Remove the `per_strategy` settings of a repaired recipe whose keys an extending file sets.

    These recipes had no such settings in release 0.4, so the file's values applied. In 0.5 the
    recipe's values did, so a warning says how to get them.

    Args:
        cfg: The configuration of a run; changed in place.
        overrides: The overrides as they were given.
        read_files: Returns its files, in the order in which they were merged.
    """
    if not _has(cfg, f"{PUBLISHED}.recipe") or not _has(cfg, PER_STRATEGY):
        return
    if cfg.hydra.runtime.choices.get("experiment") == cfg[PUBLISHED].recipe:
        return
    files = read_files()
    places = {key: place for place, file in enumerate(files) for key in file.settings}

    def is_overridden(strategy: str, key: str) -> bool:
        place = places.get(f"{PER_STRATEGY}.{strategy}.{key}", 0)
        is_repaired = as_legacy_file(files[place].path) != files[place].path
        return is_repaired and places.get(key, 0) > place

    written: Any = OmegaConf.to_container(cfg, resolve=False)
    methods = written[PER_STRATEGY]
    for strategy, settings in methods.items() if isinstance(methods, dict) else ():
        flat = flatten(settings) if isinstance(settings, dict) else {}
        if overridden := {key for key in flat if is_overridden(strategy, key)}:
            cfg[PER_STRATEGY][strategy] = {k: v for k, v in flat.items() if k not in overridden}
        for key in sorted(overridden) if strategy == cfg.hydra.runtime.choices.strategy else ():
            file, own = files[places[key]], f"{PER_STRATEGY}.{strategy}.{key}"
            is_typed = _is_typed(key, overrides) or _is_typed(own, overrides)
            if not is_typed and file.settings[key] != flat[key]:
                _warn_once(
                    f"in a new run, {key}={override_text(file.settings[key])} of {file.path}.yaml"
                    f" also applies to strategy={strategy}; for the recipe's value, which fedlocal"
                    f" 0.5 used, give +{own}={override_text(flat[key])}"
                )


def _may_replace(
    settings: Mapping[str, Any], overrides: Sequence[str], choices: Mapping[str, Any]
) -> bool:
    """Return False for the usual command, whose files need not be read again."""
    targets = (str(value) for key, value in settings.items() if key.endswith(_TARGET))
    return (
        bool(choices.get("experiment"))
        or f"{PUBLISHED}.recipe" in settings
        or any(_TARGET in one or "hydra.searchpath" in one for one in overrides)
        or not all(target.startswith(OURS) for target in targets)
    )


def _of_replaced_parts(
    cfg: DictConfig, files: Sequence[ConfigFile], setters: Mapping[str, ConfigFile]
) -> Iterator[str]:
    """Yield the keys that a recipe sets or selects for a part that has since been replaced."""
    recipes = [file for file in files if file.is_recipe]
    for recipe, group in ((recipe, group) for recipe in recipes for group in _GROUPS):
        if not (option := recipe.choices.get(group)) or not _has(cfg, f"{group}.{_TARGET}"):
            continue
        own = [recipe]
        if cfg.hydra.runtime.choices.get(group) == option:
            own += [file for file in files if file.path.startswith(f"{group}/")]
            if not _has_other_target(cfg, group, *own):
                continue
        for name in map(str, cfg[group].keys()):
            # A reference, such as ${batch_size}, may stand for a value that the user gave.
            is_plain = not name.startswith("_") and not OmegaConf.is_interpolation(cfg[group], name)
            if is_plain and setters.get(f"{group}.{name}") in own:
                yield f"{group}.{name}"


def _of_later_releases(
    cfg: DictConfig, file: ConfigFile, setters: Mapping[str, ConfigFile]
) -> Iterator[str]:
    """Yield the keys that the option in a file has gained, and that its new target does not get."""
    for table in (PASSED_IF_ACCEPTED, PASSED_IF_REQUIRED):
        is_passed = _is_accepted if table is PASSED_IF_ACCEPTED else _is_required
        for key in added_keys(file.path, table):
            # The keys of a nested mapping are set one by one.
            inside = [one for name, one in setters.items() if f"{name}.".startswith(f"{key}.")]
            is_default = {one.path for one in inside} == {file.path} and _has(cfg, key)
            if is_default and _has_other_target(cfg, key.rpartition(".")[0], file):
                yield from [] if is_passed(cfg, key) else [key]


def _find_changed_settings(
    cfg: DictConfig, files: Sequence[ConfigFile], setters: Mapping[str, ConfigFile]
) -> Iterator[tuple[str, Any]]:
    """Yield the `CHANGED_SETTINGS` that would reach a user's target, with their former values."""
    for target, (key, former, present) in CHANGED_SETTINGS.items():
        group = key.partition(".")[0]
        own = [file for file in files if file.settings.get(f"{group}.{_TARGET}") == target][:1]
        if not own or key not in setters or _is_typed(key, overrides_of(cfg)):
            continue
        is_ours = _has(cfg, key) and (setters[key] in own or setters[key].is_recipe)
        if is_ours and _has_other_target(cfg, group, *own):
            yield from [(key, former)] if OmegaConf.select(cfg, key) == present else []


def _has(cfg: DictConfig, key: str) -> bool:
    group, _, name = key.rpartition(".")
    node = OmegaConf.select(cfg, group, throw_on_resolution_failure=False)
    return isinstance(node, DictConfig) and name in node.keys()


def _has_other_target(cfg: DictConfig, group: str, *files: ConfigFile) -> bool:
    """Return whether a group has an importable `_target_` that none of the files set."""
    key = f"{group}.{_TARGET}"
    target = OmegaConf.select(cfg, key, throw_on_resolution_failure=False)
    originals = [file.settings[key] for file in files if key in file.settings]
    if target is None or target in originals:
        return False
    try:
        return all(locate(group, one) is not locate(group, target) for one in originals)
    except ValueError:
        # Building the run reports it.
        return False


def _is_typed(key: str, overrides: Sequence[str]) -> bool:
    """Return whether an override sets a key, a part of it, or a mapping that contains it."""
    entry = re.compile(rf"[{{,]\s*{re.escape(key.rpartition('.')[2])}\s*:")
    return any(
        f"{typed}.".startswith(f"{key}.") or (key.startswith(f"{typed}.") and entry.search(one))
        for one, typed in zip(overrides, map(override_key, overrides), strict=True)
    )


def _is_accepted(cfg: DictConfig, key: str) -> bool:
    # It imports torch, which help and completion do not need.
    from fedlocal.config.type_checks import accepts

    group, _, name = key.rpartition(".")
    try:
        return accepts(group, OmegaConf.select(cfg, group), name)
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
        return locate(group, OmegaConf.select(cfg, f"{group}.{_TARGET}"))
    except ValueError:
        return None


def _find_parameter(cfg: DictConfig, key: str) -> Parameter | None:
    """Return the parameter that a key sets; None if the target names none."""
    try:
        return signature(_find_target(cfg, key)).parameters.get(key.rpartition(".")[2])
    except (TypeError, ValueError):
        return None


def _warn_of_own_default(cfg: DictConfig, key: str, value: Any) -> None:
    """Warn if a target's own default differs from the value in the option."""
    if (parameter := _find_parameter(cfg, key)) is not None and parameter.default != value:
        target = OmegaConf.select(cfg, f"{key.rpartition('.')[0]}.{_TARGET}")
        _warn_once(
            f"in a new run, {target} keeps its own default {parameter.name}={parameter.default!r};"
            f" for the default of the option, give {key}={override_text(value)}"
        )


@cache
def _warn_once(line: str) -> None:
    log.warning("%s", line)
