"""Compose a configuration without the keys that its options lack, and record the dropped keys."""

import logging
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Literal

from hydra.errors import ConfigCompositionException
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import ConfigAttributeError, ConfigKeyError

from fedlocal.config.baselines import override_key
from fedlocal.config.known_keys import top_level
from fedlocal.config.own_clients import overrides_of
from fedlocal.utils.spelling import respell

log = logging.getLogger(__name__)

# Composes a configuration from overrides.
Load = Callable[[list[str]], DictConfig]
# Entries of `hydra.runtime`. A recipe's keys are apart, since released sweeps run without them.
Record = Literal["dropped_recipe_keys", "dropped_experiment_keys"]
OF_RECIPE: Record = "dropped_recipe_keys"
OF_EXPERIMENT: Record = "dropped_experiment_keys"


def sets_nested_key(override: str) -> bool:
    """Return whether an override sets a key inside a group, without `+`, `++` or `~`."""
    return re.match(r"(?!hydra\.|per_strategy\.)\w+(\.\w+)+=", override) is not None


def compose_known(
    load: Load, overrides: Sequence[str], optional: Collection[str]
) -> tuple[DictConfig, list[str]]:
    """Return the configuration, and the `optional` overrides whose keys it does not have."""
    missing = list[str]()
    while True:
        kept = [one for one in overrides if one not in missing]
        try:
            return load(kept), missing
        except ConfigCompositionException as error:
            found = [one for one in kept if one in optional and _is_cause(one, error)]
            if not found:
                raise
            missing += found


def _is_cause(override: str, error: Exception) -> bool:
    cause = error.__cause__
    if not sets_nested_key(override) or not isinstance(
        cause, ConfigAttributeError | ConfigKeyError
    ):
        return False
    return respell(f"{override_key(override)}.").startswith(respell(f"{cause.full_key}."))


def compose_sweep(load: Load, overrides: list[str]) -> DictConfig:
    """Compose a whole sweep. A grid over options passes on the keys that the defaults lack."""
    cfg, missing = compose_known(load, overrides, overrides)
    if not missing:
        return cfg
    sweeper = cfg.hydra.sweeper
    keys = [*map(override_key, overrides), *(sweeper.get("params") or ())]
    has_options = any(key.partition("@")[0] in top_level()[1] for key in keys)
    if not has_options or not sweeper._target_.endswith(".GridSweeper"):
        # This raises Hydra's error.
        return load(overrides)
    return restore_overrides(cfg, overrides_of(cfg), overrides, missing)


def restore_overrides(
    cfg: DictConfig, recorded: Sequence[str], given: Sequence[str], left_out: Collection[str]
) -> DictConfig:
    """Record the overrides of a job, with those that were left out in their given places."""
    task = [*recorded]
    of_job = (one for one in given if not override_key(one).startswith(("hydra.", "hydra/")))
    for place, one in enumerate(of_job):
        if one in left_out:
            task.insert(place, one)
    cfg.hydra.overrides.task = task
    return cfg


def record_dropped_keys(cfg: DictConfig, record: Record, keys: Iterable[str]) -> None:
    """Record keys of an experiment that the chosen options do not have."""
    if listed := [*get_dropped_keys(cfg.hydra, record), *keys]:
        with open_dict(cfg.hydra.runtime):
            cfg.hydra.runtime[record] = listed


def get_dropped_keys(hydra: Any, record: Record) -> list[str]:
    """Return the keys of `record_dropped_keys` from Hydra's part of a configuration."""
    return [*hydra.runtime[record]] if record in hydra.runtime.keys() else []


def warn_of_dropped_keys(hydra: Any) -> None:
    """Log a line for each option that did not get all of the experiment's keys."""
    by_group: dict[str, list[str]] = {}
    for key in sorted(
        {*get_dropped_keys(hydra, OF_RECIPE), *get_dropped_keys(hydra, OF_EXPERIMENT)}
    ):
        by_group.setdefault(key.partition(".")[0], []).append(key)
    for group, keys in by_group.items():
        log.warning(
            "%s=%s runs without the experiment's %s, which it does not have",
            group,
            OmegaConf.select(hydra.runtime.choices, group),
            ", ".join(keys),
        )
