"""Keep the settings of a resumed run whose defaults have changed since the run began."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal._compat.added_keys import is_key_added_after_release
from fedlocal._compat.recipes_v5 import CHANGED_IN, CHANGED_SETTINGS
from fedlocal.config.arguments import format_override_value
from fedlocal.config.baselines import override_key
from fedlocal.config.clock_units import restore_clock_numbers
from fedlocal.config.errors import ConfigError
from fedlocal.config.named_clients import (
    NATURAL_TARGET,
    pop_data_derived_settings,
    use_natural_partition,
)
from fedlocal.config.natural_partition import CSV_TARGET
from fedlocal.config.protocol import record_changes_from_paper
from fedlocal.config.schedule_horizon import BY_STEPS_KEY, DEFAULT_HORIZONS
from fedlocal.config.typed_files import check_dotted_keys
from fedlocal.jobs.provenance import (
    SITE_REPORTED_KEYS,
    TARGET,
    Origin,
    is_fixed_on_resume,
    is_same_target,
    load_origin,
)
from fedlocal.jobs.same_command import has_equivalent_overrides, is_setting_equal_to
from fedlocal.jobs.start_version import (
    has_code_changed,
    is_legacy_version,
    load_first_job_provenance,
    record_sweep_start_version,
)
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.formats import (
    LEGACY_SETTING_NAMES,
    LIBRARY_TARGET_PREFIXES,
    LOADER_VERSION_KEY,
    apply_legacy_settings,
    find_missing_legacy_settings,
    list_legacy_partition_keys,
    parse_major_minor,
)
from fedlocal.utils.run_layout import BEGAN, CHECKPOINT, ORIGIN, PREPARATION, SWEEP
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Keys for the length of a run.
RUN_LENGTH_KEYS = ("rounds", "steps")
# Keys for which a run replaces null by a value derived from its data and method, and stores it.
DERIVED_KEYS = ("K", "evaluate.clients", "goal.metric")
# The `_target_` of dataset=on_nodes.
ON_NODES = "fedlocal.data.on_nodes"
# A reference whose value changes when a run is extended, moved or started again.
_VARYING_REFERENCE = re.compile(r"\$\{(rounds\}|steps\}|now:|hydra:)")


def restore_original_defaults(cfg: DictConfig, overrides: Sequence[str], folder: Path) -> list[str]:
    """Restore in `cfg` the defaults that a resumed run began with; return them as overrides.

    Without this, extending a run or upgrading fedlocal could change a default in mid-run.

    Args:
        cfg: Configuration of the run; changed in place.
        overrides: The Hydra overrides of the current command.
        folder: The run's folder. If it holds no run of the same command, only the data-related
            defaults of the earlier fedlocal version that began the folder or its sweep are
            restored.

    Raises:
        ConfigError: The folder's origin.json, which has the stored settings, cannot be read; or a
            file has a dotted key that would be ignored, and the run did not begin with it.
    """
    stored = _load_provenance_or_raise(folder) if (folder / ORIGIN).is_file() else None
    if stored is not None:
        restore_clock_numbers(cfg, flatten(stored.config))
    is_in_sweep = any((folder.parent / name).is_file() for name in (SWEEP, BEGAN))
    first_version = record_sweep_start_version(folder.parent) if is_in_sweep else None
    first = stored or (load_first_job_provenance(folder.parent) if is_in_sweep else None)
    try:
        check_dotted_keys(cfg, {*map(override_key, overrides), *(first.config if first else ())})
    except ValueError as error:
        raise ConfigError(str(error)) from error
    if stored is None or not has_equivalent_overrides(stored, cfg, overrides):
        return (
            []
            if first is None
            else _restore_data_defaults(cfg, overrides, folder, first, first_version)
        )
    client_overrides = _pin_partition(cfg, flatten(stored.config))
    restorable = _select_stored_defaults(stored, overrides)
    restorable |= _find_legacy_values_of_new_keys(stored, cfg, overrides)
    restored = {
        key: value
        for key, value in restorable.items()
        if not is_setting_equal_to(cfg, key, value) and _is_restorable_key(cfg, key)
    }
    derived_keys = {key for key in DERIVED_KEYS if OmegaConf.select(cfg, key) is None}
    if restorable.get(BY_STEPS_KEY) and OmegaConf.select(cfg, BY_STEPS_KEY) is None:
        # The run has derived its horizon, so the default in `cfg` says nothing about a change.
        horizon = {key: restorable[key] for key in DEFAULT_HORIZONS if key in restorable}
        restored |= horizon | {BY_STEPS_KEY: True}
        derived_keys.add(BY_STEPS_KEY)
        if _has_same_length(stored, overrides):
            derived_keys.update(horizon)
    if is_in_sweep:
        is_legacy = first_version is not None and parse_major_minor(first_version) < CHANGED_IN
        # `_restore_data_defaults` gives these to new jobs too.
        shared = {LOADER_VERSION_KEY, *(_find_legacy_defaults(cfg, overrides) if is_legacy else ())}
        earlier = {key: restored[key] for key in restored if key not in derived_keys | shared}
        _warn_of_config_change_in_sweep(
            cfg, earlier | _find_unset_config_groups(stored, cfg), folder.parent
        )
    for key, value in restored.items():
        OmegaConf.update(cfg, key, value, force_add=True)
    lines = {key: f"{key}={format_override_value(value)}" for key, value in restored.items()}
    if reported := {key: line for key, line in lines.items() if key not in derived_keys}:
        log.warning("%s keeps %s, as it did at its start", folder, " ".join(reported.values()))
        record_changes_from_paper(cfg, reported)
    return [*client_overrides, *lines.values()]


def find_stored_preprocessing(
    cfg: DictConfig, overrides: Sequence[str], folder: Path
) -> Path | None:
    """Return the path of the CSV preprocessing that a resumed run has saved and should reuse.

    Return None if the preprocessing must be inferred anew: `folder` has no checkpoint of the same
    command, or the file is missing or in the legacy format 3. Other datasets also give None.
    """
    # Help and completion import this file, and need no torch.
    from fedlocal.data.tables.preparation import read_table_preprocessing
    from fedlocal.runs.checkpoints.checkpoint import has_checkpoint

    path = folder / PREPARATION
    if cfg.dataset.get(TARGET) != CSV_TARGET or not has_checkpoint(folder / CHECKPOINT):
        return None
    if not path.is_file() or not has_equivalent_overrides(
        _load_provenance_or_raise(folder), cfg, overrides
    ):
        return None
    try:
        return path if read_table_preprocessing(path).layouts else None
    except ValueError as error:
        raise ConfigError(str(error)) from error


def _find_unset_config_groups(stored_origin: Origin, cfg: DictConfig) -> dict[str, str]:
    """Return {"<group>._target_": "none"} for each config group that the stored run left unset."""
    # Before 0.5, fedlocal still gained groups with a default option.
    groups = () if is_legacy_version(stored_origin.versions["fedlocal"]) else map(str, cfg)
    return {
        f"{group}.{TARGET}": "none"
        for group in groups
        if is_fixed_on_resume(group) and not stored_origin.config.get(group)
    }


def _warn_of_config_change_in_sweep(
    cfg: DictConfig, stored_settings: Mapping[str, Any], sweep_folder: Path
) -> None:
    """Warn that a sweep mixes settings, because the config files changed after its first jobs.

    Args:
        cfg: The current configuration, which new jobs get.
        stored_settings: The differing values that a resumed job began with, by dotted key.
        sweep_folder: The sweep's folder.
    """
    present = _flatten_unresolved(cfg)
    changes = [
        f"{key}: {value} -> {OmegaConf.select(cfg, key, throw_on_resolution_failure=False)}"
        for key, value in stored_settings.items()
        if key in present and not _VARYING_REFERENCE.search(str(present[key]))
    ]
    if changes:
        log.warning(
            "the configuration has changed since jobs in %s began (%s). Jobs that start now get"
            " the new values; for equal settings, restore the configuration files or run the sweep"
            " in a new folder",
            sweep_folder,
            "; ".join(changes),
        )


def _restore_data_defaults(
    cfg: DictConfig,
    overrides: Sequence[str],
    folder: Path,
    first_job_origin: Origin,
    first_version: str | None,
) -> list[str]:
    """Restore the data-related defaults that a run or sweep began with; return them as overrides.

    Jobs that start after an upgrade of fedlocal thus load and partition the data as earlier jobs
    did. Nothing changes if fedlocal's code is the same.

    Args:
        cfg: Configuration of the run; changed in place.
        overrides: The run's overrides, which take precedence.
        folder: Folder of the run.
        first_job_origin: The stored settings and versions of the run in the folder, or else of the
            first job of its sweep.
        first_version: Version that began the sweep; None unless fedlocal's code has changed.
    """
    if first_version is None and not has_code_changed(first_job_origin):
        return []
    version = first_version or first_job_origin.versions["fedlocal"]
    is_legacy = is_legacy_version(version) or is_legacy_version(
        first_job_origin.versions["fedlocal"]
    )
    restored = _pin_partition(cfg, {}) if is_legacy else []
    restored += _restore_custom_component_keys(cfg, first_job_origin)
    if parse_major_minor(version) < CHANGED_IN:
        for key, value in _find_legacy_defaults(cfg, overrides).items():
            OmegaConf.update(cfg, key, value)
            line = f"{key}={format_override_value(value)}"
            restored.append(line)
            record_changes_from_paper(cfg, {key: line})
            log.warning("%s uses %s, as fedlocal %s did", folder, line, version)
    for key in list_legacy_partition_keys(OmegaConf.to_container(cfg), version):
        OmegaConf.update(cfg, f"partition.{key}", True, force_add=True)
        restored.append(f"partition.{key}=true")
    reading = None
    if LOADER_VERSION_KEY not in map(override_key, overrides):
        reading = _find_inherited_loader_revision(cfg, first_job_origin, version)
    if reading in (None, OmegaConf.select(cfg, LOADER_VERSION_KEY)):
        return restored
    OmegaConf.update(cfg, LOADER_VERSION_KEY, reading)
    log.warning(
        "%s uses %s=%s, which is how fedlocal %s read the data",
        folder,
        LOADER_VERSION_KEY,
        reading,
        version,
    )
    return [*restored, f"{LOADER_VERSION_KEY}={reading}"]


def _find_legacy_defaults(cfg: DictConfig, overrides: Sequence[str]) -> dict[str, Any]:
    """Return the old default, by dotted key, of each setting whose default a release has changed.

    `CHANGED_SETTINGS` lists them. Only those that have the new default in `cfg`, and that are not
    set in `overrides`, are returned.
    """
    settings = _flatten_unresolved(cfg)
    overridden = set(map(override_key, overrides))
    return {
        key: legacy
        for target, (key, legacy, current) in CHANGED_SETTINGS.items()
        if settings.get(f"{key.partition('.')[0]}.{TARGET}") == target
        and key not in overridden
        and settings.get(key, legacy) == current
    }


def _restore_custom_component_keys(cfg: DictConfig, first_job_origin: Origin) -> list[str]:
    """Copy into `cfg` the settings that an earlier job passed to the same user-defined component.

    This covers only keys that a release added to a built-in config option, such as `model.padding`,
    and that `cfg` lacks. `first_job_origin` is the earlier job's stored provenance; its overrides
    are skipped.

    Returns:
        The copied settings as "key=value" overrides.
    """
    stored = flatten(first_job_origin.config)
    present = _flatten_unresolved(cfg)
    overridden = set(map(override_key, first_job_origin.overrides))
    lines = list[str]()
    for key in (
        key
        for key in stored
        if is_key_added_after_release(key) and key not in {*present, *overridden}
    ):
        target = f"{key.rpartition('.')[0]}.{TARGET}"
        stored_target = stored.get(target)
        if stored_target == present.get(target) and not str(stored_target).startswith(
            LIBRARY_TARGET_PREFIXES
        ):
            OmegaConf.update(cfg, key, stored[key], force_add=True)
            lines.append(f"{key}={format_override_value(stored[key])}")
    return lines


def _pin_partition(cfg: DictConfig, stored_settings: Mapping[str, Any]) -> list[str]:
    """Pin the data partition and the number of clients, `K`, to those that a run began with.

    Otherwise both could be inferred from the data again, with another result.

    Args:
        cfg: Configuration of the run; changed in place.
        stored_settings: The run's stored settings by dotted key. If empty, the configured defaults
            are pinned, as versions up to 0.4 used them.

    Returns:
        The "key=value" overrides that reproduce this choice.
    """
    open_keys = pop_data_derived_settings(cfg)
    scheme = f"partition.{TARGET}"
    lines = list[str]()
    if "K" in (stored_settings if cfg.K is None else open_keys):
        cfg.K = stored_settings.get("K", cfg.K)
        lines.append(f"K={cfg.K}")
    if "partition" in open_keys and stored_settings.get(scheme) == NATURAL_TARGET:
        use_natural_partition(cfg)
    elif "partition" in open_keys:
        lines.append(f"{scheme}={OmegaConf.select(cfg, scheme)}")
    return lines


def _find_inherited_loader_revision(
    cfg: DictConfig, first_job_origin: Origin, fallback_version: str
) -> int | None:
    """Return the revision of the data loader, `dataset.reading`, that a new job should inherit.

    Args:
        cfg: The new job's configuration.
        first_job_origin: The stored provenance of the earlier job. Its revision is used if it has
            the same dataset and did not override the setting.
        fallback_version: The fedlocal version whose default revision is used otherwise.

    Returns:
        The revision; None if the dataset has no such setting.
    """
    current = OmegaConf.select(cfg, LOADER_VERSION_KEY)
    target = OmegaConf.select(cfg, f"dataset.{TARGET}")
    if current is None:
        return None
    dataset = first_job_origin.config.get("dataset", {})
    is_given = LOADER_VERSION_KEY in map(override_key, first_job_origin.overrides)
    # Each dataset numbers the versions of its `reading` separately.
    if is_given or not is_same_target("dataset", dataset.get(TARGET, ""), target):
        dataset = apply_legacy_settings({TARGET: target, "reading": current}, fallback_version)
    return dataset.get("reading", current)


def _load_provenance_or_raise(folder: Path) -> Origin:
    """Load a run's stored settings and versions (origin.json); raise ConfigError on failure."""
    try:
        return load_origin(folder)
    except ValueError as error:
        raise ConfigError(str(error)) from error


def _select_stored_defaults(stored_origin: Origin, overrides: Sequence[str]) -> dict[str, Any]:
    """Return the default values that a stored run used and should keep on resume, by dotted key.

    These are its settings that neither its own command nor the current `overrides` set. Settings
    that may change on resume are included only if the requested run length is the same.
    """
    excluded = {
        *map(override_key, [*stored_origin.overrides, *overrides]),
        "checkpoint.keep",
        "baselines",
    }
    if stored_origin.config.get("dataset", {}).get(TARGET) == ON_NODES:
        excluded |= {*SITE_REPORTED_KEYS}
    same_length = _has_same_length(stored_origin, overrides)
    # A file's dotted key had no effect.
    settings = {key: value for key, value in stored_origin.config.items() if "." not in key}
    return {
        key: value
        for key, value in flatten(settings).items()
        # A group that may change, such as tracking, may have another option now.
        if key not in excluded
        and (is_fixed_on_resume(key) or (same_length and key.split(".")[0] not in excluded))
    }


def _find_legacy_values_of_new_keys(
    stored_origin: Origin, cfg: DictConfig, overrides: Sequence[str]
) -> dict[str, Any]:
    """Return values that keep a stored run's behavior for settings that fedlocal added later.

    The result covers keys that `cfg` has, the stored run lacks, and `overrides` do not set. Keys
    are compared instead of versions, since a later commit of one version may add a setting.
    """
    if not has_code_changed(stored_origin):
        return {}
    present = _flatten_unresolved(cfg).keys() - set(map(override_key, overrides))
    legacy = _find_legacy_defaults(cfg, overrides) | find_missing_legacy_settings(
        stored_origin.config
    )
    lacking = present - flatten(stored_origin.config).keys()
    return {key: value for key, value in legacy.items() if key in lacking}


def _flatten_unresolved(cfg: DictConfig) -> dict[str, Any]:
    """Return the settings by dotted key, without resolving interpolations."""
    return flatten(OmegaConf.to_container(cfg, resolve=False))  # pyright: ignore[reportArgumentType]


def _has_same_length(stored_origin: Origin, overrides: Sequence[str]) -> bool:
    """Return whether a command overrides `rounds` and `steps` as the stored run did."""
    stored = _select_run_length_overrides(stored_origin.overrides)
    return stored == _select_run_length_overrides(overrides)


def _select_run_length_overrides(overrides: Sequence[str]) -> dict[str, str]:
    """Return the overrides of `rounds` and `steps`, by key."""
    return {override_key(one): one for one in overrides if override_key(one) in RUN_LENGTH_KEYS}


def _is_restorable_key(cfg: DictConfig, key: str) -> bool:
    """Return whether a resumed run may write its stored value of a dotted key into `cfg`.

    It may in two cases. Either `cfg` contains the key, without following interpolations. Or a
    fedlocal release added the key, which an older config file thus lacks, and `cfg` has its group.
    """
    settings = _flatten_unresolved(cfg)
    group, _, name = key.rpartition(".")
    is_later = name in LEGACY_SETTING_NAMES or is_key_added_after_release(key)
    has_group = not group or any(one.startswith(f"{group}.") for one in settings)
    return key in settings or (is_later and has_group)
