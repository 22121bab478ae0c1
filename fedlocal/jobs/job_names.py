"""Name a job in the log by the settings that vary across its sweep."""

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import ChoiceSweep, Override
from omegaconf import OmegaConf

from fedlocal.config.per_strategy import drop_per_strategy_overrides, parse_strategy_setting
from fedlocal.utils.run_layout import SWEEP
from fedlocal.utils.spelling import to_stored_spelling
from fedlocal.utils.used_settings import to_effective_overrides


def format_job_log_label(folder: Path, metadata: dict[str, Any], sweep_name: str | None) -> str:
    """Return the label of a run in log lines.

    A single run is labeled by its name, and a job of a sweep by the overrides that vary across it.

    Args:
        folder: The run's output folder, whose parent is the sweep's folder.
        metadata: The run's name, overrides, effective settings and configuration.
        sweep_name: The sweep's name; None for a single run.
    """
    if sweep_name is None:
        return metadata["name"]
    used = {key: value if key == "lr" else None for key, value in metadata["used"].items()}
    # A job on Flower also has the overrides that locate its configuration files.
    task = [one for one in metadata["overrides"] if not one.lstrip("+").startswith("hydra.")]
    overrides = to_effective_overrides(task, used)
    if name := metadata["config"].get("name"):
        others = [one for one in overrides if not one.lstrip("+").startswith("name=")]
        varying = format_varying_settings(str(folder.parent), others)
        return f"{name} ({varying})" if varying else str(name)
    return format_varying_settings(str(folder.parent), overrides) or metadata["name"]


def format_varying_settings(sweep_folder: str, overrides: Sequence[str]) -> str:
    """Return those of a job's overrides that vary across its sweep, as in "lr=0.1 seed=2".

    If `sweep_folder` has no record of the sweep, every override counts as varying.
    """
    file = (Path(sweep_folder) / SWEEP).absolute()
    # A search has no such file.
    shared = (
        _read_unswept_override_keys(file, file.stat().st_mtime_ns) if file.is_file() else set[str]()
    )
    shared = shared - {setting.key for one in overrides if (setting := parse_strategy_setting(one))}
    varying = (
        one for one in drop_per_strategy_overrides(overrides) if one.partition("=")[0] not in shared
    )
    return " ".join(one.lstrip("+") for one in varying)


@lru_cache(1)
def _read_unswept_override_keys(sweep_file: Path, mtime_ns: int) -> set[str]:
    """Return the override keys that have the same value in all jobs of a sweep.

    `sweep_file` is Hydra's record of the sweep. Its modification time `mtime_ns` is only part of
    the cache key, so that a changed file is read again.
    """
    record: Any = OmegaConf.to_container(OmegaConf.load(sweep_file))
    parsed = OverridesParser.create().parse_overrides(record["hydra"]["overrides"]["task"])
    swept = {one.get_key_element() for one in parsed if not _has_one_value(one)}
    swept |= {*(record["hydra"]["sweeper"].get("params") or ())}
    # The data may choose a partition, and baselines add methods whose clients are evaluated.
    added = ["partition"]
    if record.get("baselines") is True:
        added += ["evaluate.clients", "baselines"]
        swept.add("strategy")
    shared = {*(one.get_key_element() for one in parsed), *added} - swept
    # The sweep records its aliases as they were typed.
    return {*shared, *map(to_stored_spelling, shared)} - swept


def _has_one_value(override: Override) -> bool:
    """Return whether an override is not swept, or is a sweep over a single choice."""
    value = override.value()
    return (
        len(value.list) == 1 if isinstance(value, ChoiceSweep) else not override.is_sweep_override()
    )
