"""Drop an experiment's keys for the options and targets that the user replaced."""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, product

from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from fedlocal.config.baselines import override_key
from fedlocal.config.missing_keys import record_dropped_experiment_keys
from fedlocal.config.natural_partition import get_unresolved_job_overrides
from fedlocal.config.replaced_options import (
    ConfigFile,
    delete_key,
    has_key,
    is_accepted_by_target,
    is_group_target_replaced,
    is_set_by_override,
    map_keys_to_files,
    may_have_replaced_components,
    select_droppable_keys,
)
from fedlocal.utils.published import PUBLISHED

_GROUPS = ("dataset", "model", "partition", "augment", "period", "rate")
# Groups whose default option the option of another group may select.
_SELECTED_BY = {
    "partition": ("dataset",),
    "model": ("dataset",),
    "uplink": ("strategy",),
    "downlink": ("strategy",),
}


def drop_inapplicable_experiment_keys(
    cfg: DictConfig,
    overrides: Sequence[str],
    read_files: Callable[[], list[ConfigFile]],
    compose: Callable[[tuple[str, ...]], DictConfig],
) -> None:
    """Remove an experiment file's settings for components that the user has replaced.

    For example, an experiment sets `model.norm`, but the user chooses `model=cnn`, which has no
    such key. The keys are recorded in `cfg.hydra`, to be reported. A key that the user also gave on
    the command line stays, but is still recorded for the checks of a sweep.

    Args:
        cfg: The configuration of a run; changed in place.
        overrides: The overrides that `cfg` was composed from.
        read_files: Returns the YAML files of `cfg`, in the order in which they were merged.
        compose: Composes another configuration from the given overrides.
    """
    files = read_files() if may_have_replaced_components(cfg, overrides) else []
    for key in chain(
        _list_keys_missing_from_option(cfg, compose),
        _list_keys_rejected_by_component(cfg, overrides, files),
    ):
        delete_key(cfg, key)
        # These keys describe the paper's own component, so a sweep seeks no similar key elsewhere.
        record_dropped_experiment_keys(cfg, [key], check_in_sweep=False)
    keys = _list_orphaned_experiment_keys(cfg, files)
    refused = {key: part for key in keys if (part := _find_rejected_prefix(cfg, key))}
    record_dropped_experiment_keys(cfg, refused)
    for part in {*refused.values()}:
        if not is_set_by_override(part, get_unresolved_job_overrides(cfg)):
            delete_key(cfg, part)


def _list_keys_missing_from_option(
    cfg: DictConfig, compose: Callable[[tuple[str, ...]], DictConfig]
) -> Iterator[str]:
    """Yield a recipe's keys that the YAML file of an option chosen on the command line lacks.

    A recipe is an experiment file that reproduces a paper. If it sets `model.norm` and the user
    gives `model=cnn`, this yields "model.norm". `compose` builds a configuration from overrides.
    """
    block = cfg.get(PUBLISHED)
    if not isinstance(block, DictConfig) or "sources" not in block or "recipe" not in block:
        return
    overridden = {*map(override_key, get_unresolved_job_overrides(cfg))}
    for group in _GROUPS:
        if group not in overridden or not (option := cfg.hydra.runtime.choices.get(group)):
            continue
        recipe_settings = compose((f"experiment={block.recipe}",)).get(group) or {}
        option_keys = compose((f"{group}={option}",))[group].keys()
        names = ({*recipe_settings} & {*cfg[group]}) - {*option_keys}
        yield from sorted({f"{group}.{name}" for name in names} - overridden)


def _list_keys_rejected_by_component(
    cfg: DictConfig, overrides: Sequence[str], files: Sequence[ConfigFile]
) -> Iterator[str]:
    """Yield an experiment's keys that a component chosen by the user does not accept.

    Of the merged YAML `files`, only experiment files that reproduce a paper are searched. A
    key is not yielded if one of the `overrides` sets it or another setting refers to it.
    """
    refused = [
        key
        for key in _list_keys_of_replaced_components(cfg, files)
        if not is_accepted_by_target(cfg, key)
    ]
    yield from select_droppable_keys(cfg, refused, overrides)


def _list_keys_of_replaced_components(
    cfg: DictConfig, files: Sequence[ConfigFile]
) -> Iterator[str]:
    """Yield the dotted keys that a recipe sets for components which the user has replaced.

    A recipe is an experiment file that reproduces a paper. A component, such as the model, is
    replaced if `cfg` has another option or `_target_` for it. `files` are the merged YAML files.
    """
    setters = map_keys_to_files(files)
    recipes = [file for file in files if file.is_recipe]
    for recipe, group in ((recipe, group) for recipe in recipes for group in _GROUPS):
        if not (option := recipe.choices.get(group)) or not has_key(cfg, f"{group}._target_"):
            continue
        recipe_files = [recipe]
        if cfg.hydra.runtime.choices.get(group) == option:
            recipe_files += [file for file in files if file.path.startswith(f"{group}/")]
            if not is_group_target_replaced(cfg, group, *recipe_files):
                continue
        for name in map(str, cfg[group].keys()):
            # A reference, such as ${batch_size}, may stand for a value that the user gave.
            is_plain = not name.startswith("_") and not OmegaConf.is_interpolation(cfg[group], name)
            if is_plain and setters.get(f"{group}.{name}") in recipe_files:
                yield f"{group}.{name}"


def _list_orphaned_experiment_keys(cfg: DictConfig, files: Sequence[ConfigFile]) -> Iterator[str]:
    """Yield the keys that an experiment file sets for an option which was replaced afterwards.

    The command line or a later experiment file may replace the option, as `model=cnn` does. Keys
    that a non-experiment file also sets are left out. `files` are the YAML files in merge order.
    """
    experiments = [file for file in files if file.path.startswith("experiment/")]
    option_keys = {key for file in files if file not in experiments for key in file.settings}
    choices = cfg.hydra.runtime.choices
    overridden = {*map(override_key, get_unresolved_job_overrides(cfg))}
    overridden |= {key.partition("@")[0] for key in overridden}
    positions = {
        key: position for position, file in enumerate(experiments) for key in file.settings
    }
    for (key, position), group in product(positions.items(), map(str, choices)):
        if key in option_keys or not key.startswith(f"{group.rpartition('@')[2]}."):
            continue
        later_choices = {name for file in experiments[position + 1 :] for name in file.choices}
        experiment_choices = [
            file.choices[group] for file in experiments[: position + 1] if group in file.choices
        ]
        deciders = {group} if experiment_choices else {group, *_SELECTED_BY.get(group, ())}
        if deciders & (overridden | later_choices) and experiment_choices[-1:] != [choices[group]]:
            yield key


def _find_rejected_prefix(cfg: DictConfig, key: str) -> str | None:
    """Return a dotted key up to the first name that its component does not accept; or None.

    For "model.lora.rank", this is "model.lora" if the model's `_target_` takes no argument `lora`.
    """
    # It imports torch, which help and completion do not need.
    from fedlocal.config.type_checks import list_accepted_keys

    group, *names = key.split(".")
    for name in names:
        if name.startswith("_") or not has_key(cfg, f"{group}.{name}"):
            return None
        try:
            if name not in list_accepted_keys(group, OmegaConf.select(cfg, group), [name]):
                return f"{group}.{name}"
        except (ValueError, OmegaConfBaseException):
            # Building the run reports a target that is missing or cannot be imported.
            return None
        group = f"{group}.{name}"
    return None
