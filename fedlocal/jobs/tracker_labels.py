"""Name a job in trackers: by its label in the log, and by a label that all its seeds share."""

from copy import deepcopy
from pathlib import Path
from typing import Any

from omegaconf import OmegaConf

from fedlocal.jobs.job_names import format_job_log_label
from fedlocal.jobs.stored_settings import resolve_settings
from fedlocal.settings.compose import ComposedConfig, build_config_for_trackers, compose_overrides
from fedlocal.settings.key_roles import Role, has_role
from fedlocal.settings.option_files import OptionFiles
from fedlocal.settings.overrides import format_override_value, select_value
from fedlocal.tracking.tracker import CONFIG_LABEL, FULL_NAME, load_tracker_name, shorten_name
from fedlocal.utils.flat_config import is_non_cpu_device_setting
from fedlocal.utils.run_warnings import silence_warnings

# Keys in which the repetitions of one configuration differ.
_REPEAT_KEYS = ("seed", "dataset.fold", "privacy.seed")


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
