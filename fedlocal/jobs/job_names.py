"""Name a job by the settings that vary in its sweep, and by a label that all its seeds share."""

from collections.abc import Sequence
from copy import deepcopy
from functools import lru_cache
from pathlib import Path
from typing import Any

from omegaconf import OmegaConf

from fedlocal.config.compose import ComposedConfig, build_config_for_trackers, compose_overrides
from fedlocal.config.key_roles import Role, has_role
from fedlocal.config.option_files import OptionFiles
from fedlocal.config.overrides import (
    format_override_value,
    is_hydra_override,
    override_key,
    select_value,
)
from fedlocal.config.per_strategy import drop_per_strategy_overrides, parse_strategy_setting
from fedlocal.jobs.stored_settings import resolve_settings
from fedlocal.tracking.tracker import CONFIG_LABEL, FULL_NAME, load_tracker_name, shorten_name
from fedlocal.utils.flat_config import is_non_cpu_device_setting
from fedlocal.utils.reading import read_modification_time
from fedlocal.utils.run_layout import SWEEP
from fedlocal.utils.run_warnings import silence_warnings
from fedlocal.utils.spelling import to_stored_spelling
from fedlocal.utils.used_settings import to_effective_overrides

# The entry of a sweep's record with the keys that have several values.
VARYING_KEY = "hydra.runtime.varying"
# Keys in which the repetitions of one configuration differ.
_REPEAT_KEYS = ("seed", "dataset.fold", "privacy.seed")


def format_job_log_label(folder: Path, metadata: dict[str, Any], sweep_name: str | None) -> str:
    """Return a single run's name, or the overrides of a job in `folder` that vary in its sweep."""
    if sweep_name is None:
        return metadata["name"]
    used = {key: value if key == "lr" else None for key, value in metadata["used"].items()}
    # A job on Flower also has the overrides that locate its configuration files.
    task = [
        x for x in metadata["overrides"] if not is_hydra_override(x) and override_key(x) != "name"
    ]
    varying = format_varying_settings(folder.parent, to_effective_overrides(task, used))
    if name := metadata["config"].get("name"):
        return f"{name} ({varying})" if varying else str(name)
    return varying or metadata["name"]


def format_varying_settings(sweep_folder: Path, overrides: Sequence[str]) -> str:
    """Return the overrides that vary across a grid, as in "lr=0.1 seed=2"; of a search, all."""
    file = (sweep_folder / SWEEP).absolute()
    varying = _read_varying_keys(file, read_modification_time(file)) if file.is_file() else None
    own = [setting.key for setting in filter(None, map(parse_strategy_setting, overrides))]
    keys = {*map(to_stored_spelling, [*(varying or ()), *own])}
    return " ".join(
        one.lstrip("+")
        for one in drop_per_strategy_overrides(overrides)
        if varying is None or to_stored_spelling(override_key(one)) in keys
    )


@lru_cache(1)
def _read_varying_keys(file: Path, modified_at: object) -> Sequence[str] | None:
    """Read `VARYING_KEY` from a sweep's record, once for each time at which that was modified."""
    return OmegaConf.select(OmegaConf.load(file), VARYING_KEY)


def format_config_label(job: ComposedConfig) -> str:
    """Return a job's method, other options and values that are no defaults; "" without a tracker.

    The label depends only on the settings before the build, with the seed and the fold set to 0.
    """
    if select_value(job.cfg, "tracking._target_") == "fedlocal.tracking.NoTracker":
        return ""
    cfg = deepcopy(job.cfg)
    for key in _REPEAT_KEYS:
        if select_value(cfg, key) is not None:
            OmegaConf.update(cfg, key, 0)
    with silence_warnings():
        usual = compose_overrides([]).choices | {"strategy": None}
        chosen = {
            group: f"{group}={name}"
            for group, name in sorted(job.choices.items(), key=lambda one: one[0] != "strategy")
            if group not in ("experiment", "tracking") and "@" not in group
            if OptionFiles().has_file(f"{group}/{name}")
        }
        defaults = compose_overrides([*chosen.values()]).cfg
    parts = [line for group, line in chosen.items() if job.choices[group] != usual.get(group)]
    # A value that follows from an earlier one needs no mention.
    for key, value in resolve_settings(cfg, 1).items():
        is_neutral = has_role(key, Role.NEUTRAL) or is_non_cpu_device_setting(key, value)
        if is_neutral or key in (*_REPEAT_KEYS, "name", "partition"):
            continue
        if select_value(defaults, key) != value:
            parts.append(f"{key}={format_override_value(value)}")
            OmegaConf.update(defaults, key, value, merge=False, force_add=True)
    return shorten_name(" ".join(parts))


def describe_job_for_trackers(
    folder: Path, metadata: dict[str, Any], label: str, sweep_name: str | None, is_resumed: bool
) -> tuple[dict[str, Any], str]:
    """Return the configuration and the name that trackers get; `label` is the `config_label`.

    A job of a sweep is named by its label in the log, unless it has a stated name. A resumed run
    keeps the name that it began with, also if it is resumed without its sweep.
    """
    stored = load_tracker_name(folder) if is_resumed else None
    name = stored or format_job_log_label(folder, metadata, sweep_name)
    # A user's variable of the same name wins.
    config = {CONFIG_LABEL: label, FULL_NAME: metadata["name"]} | build_config_for_trackers(
        metadata
    )
    return config, shorten_name(metadata["name"] if config.get("name") else name)
