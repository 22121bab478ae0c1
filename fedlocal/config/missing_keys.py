"""Compose a configuration without the keys that its options lack, and record the dropped keys."""

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, TextIO

from hydra.errors import ConfigCompositionException
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import ConfigAttributeError, ConfigKeyError

from fedlocal.config.baselines import override_key
from fedlocal.config.known_keys import read_top_level_names
from fedlocal.config.natural_partition import get_unresolved_job_overrides
from fedlocal.utils.escaping import escape_control_characters
from fedlocal.utils.outputs import NOTICES
from fedlocal.utils.spelling import to_stored_spelling

# Composes a configuration from overrides.
ComposeFunction = Callable[[list[str]], DictConfig]
# The entry of `hydra.runtime`.
_DROPPED = "dropped_keys"


def is_plain_dotted_override(override: str) -> bool:
    """Return whether an override has a dotted key and no `+` or `~` prefix, as `model.hidden=8`.

    Overrides of `hydra.*` and `per_strategy.*` do not count.
    """
    return re.match(r"(?!hydra\.|per_strategy\.)(\w+@)?\w+(\.\w+)+=", override) is not None


def get_top_level_config_group(key: str) -> str:
    """Return the top-level group of a key or of a nested choice.

    >>> get_top_level_config_group("model.hidden")
    'model'
    >>> get_top_level_config_group("partition@partition.base")
    'partition'
    """
    return key.rpartition("@")[2].partition(".")[0]


def compose_skipping_unknown_keys(
    compose_config: ComposeFunction, overrides: Sequence[str], optional_overrides: Collection[str]
) -> tuple[DictConfig, list[str]]:
    """Compose a configuration, skipping the `optional_overrides` overrides whose keys do not exist.

    Returns:
        The configuration, and the skipped overrides.
    """
    missing = list[str]()
    while True:
        remaining = [one for one in overrides if one not in missing]
        try:
            return compose_config(remaining), missing
        except ConfigCompositionException as error:
            unknown = [
                one
                for one in remaining
                if one in optional_overrides and _is_unknown_key_error(one, error)
            ]
            if not unknown:
                raise
            missing += unknown


def _is_unknown_key_error(override: str, error: Exception) -> bool:
    """Return whether a composition error reports the key of this nested override as unknown."""
    if not is_plain_dotted_override(override):
        return False
    if "@" in override_key(override):
        return str(error).startswith(f"Could not override '{override_key(override)}'")
    cause = error.__cause__
    if not isinstance(cause, ConfigAttributeError | ConfigKeyError):
        return False
    return to_stored_spelling(f"{override_key(override)}.").startswith(
        to_stored_spelling(f"{cause.full_key}.")
    )


def compose_sweep(load: ComposeFunction, overrides: list[str]) -> DictConfig:
    """Compose a sweep's configuration by `load(overrides)`, tolerating option-specific keys.

    In a grid over options, such as `strategy=fedavg,fedprox strategy.mu=0.1`, a key may exist only
    in some jobs. Its override is skipped here and passed on to the jobs. In other sweeps, an
    unknown key raises Hydra's error.
    """
    cfg, missing = compose_skipping_unknown_keys(load, overrides, overrides)
    if not missing:
        return cfg
    sweeper = cfg.hydra.sweeper
    keys = [*map(override_key, overrides), *(sweeper.get("params") or ())]
    has_options = any(key.partition("@")[0] in read_top_level_names()[1] for key in keys)
    if not has_options or not sweeper._target_.endswith(".GridSweeper"):
        # This raises Hydra's error.
        return load(overrides)
    return record_skipped_overrides(cfg, get_unresolved_job_overrides(cfg), overrides, missing)


def record_skipped_overrides(
    cfg: DictConfig,
    applied_overrides: Sequence[str],
    overrides: Sequence[str],
    skipped_overrides: Collection[str],
) -> DictConfig:
    """Put skipped overrides back into Hydra's record of a job's overrides; return `cfg`.

    Args:
        cfg: The configuration; changed in place.
        applied_overrides: The job's overrides that composition has applied.
        overrides: All overrides, in their original order.
        skipped_overrides: The skipped overrides, which get their original positions.
    """
    task = [*applied_overrides]
    job_overrides = (
        one for one in overrides if not override_key(one).startswith(("hydra.", "hydra/"))
    )
    for position, one in enumerate(job_overrides):
        if one in skipped_overrides:
            task.insert(position, one)
    cfg.hydra.overrides.task = task
    return cfg


def record_dropped_experiment_keys(
    cfg: DictConfig, keys: Iterable[str], check_in_sweep: bool = True
) -> None:
    """Note in `cfg.hydra.runtime` which of an experiment file's settings the run leaves out.

    A setting is left out if the user replaced its component, such as the model, by one without it.

    Args:
        cfg: The configuration of a run; changed in place.
        keys: The dotted keys of these settings.
        check_in_sweep: Whether a sweep should fail if the new component has the same setting under
            another name.
    """
    if added := dict.fromkeys(keys, check_in_sweep):
        with open_dict(cfg.hydra.runtime):
            cfg.hydra.runtime[_DROPPED] = added | get_dropped_experiment_keys(cfg.hydra)


def get_dropped_experiment_keys(hydra_config: Any) -> dict[str, bool]:
    """Return the experiment file's keys that were dropped because the user replaced a component.

    `hydra_config` is the node `cfg.hydra`. Each key maps to whether a sweep should fail if the new
    component has the same setting under another name.
    """
    return dict(hydra_config.runtime[_DROPPED]) if _DROPPED in hydra_config.runtime.keys() else {}


def print_dropped_experiment_keys(hydra_config: Any, file: TextIO | None = None) -> None:
    """Print which settings of the experiment file were dropped because a component lacks them.

    `hydra_config` is the node `cfg.hydra`. There is one line per config group, printed once in a
    sweep.
    """
    by_group: dict[str, list[str]] = {}
    for key in sorted(get_dropped_experiment_keys(hydra_config)):
        by_group.setdefault(get_top_level_config_group(key), []).append(key)
    for group, keys in by_group.items():
        option = f"{group}={OmegaConf.select(hydra_config.runtime.choices, group)}"
        line = f"{option} runs without the experiment's {', '.join(keys)}, which it does not have"
        if NOTICES.is_new(line):
            print(escape_control_characters(line), file=file)
