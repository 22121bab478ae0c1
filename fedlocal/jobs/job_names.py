"""Name a job in the log by the settings that vary across its sweep."""

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from omegaconf import OmegaConf

from fedlocal.settings.overrides import is_hydra_override, override_key
from fedlocal.settings.per_strategy import drop_per_strategy_overrides, parse_strategy_setting
from fedlocal.utils.files.reading import read_modification_time
from fedlocal.utils.files.run_layout import SWEEP
from fedlocal.utils.flat_config import to_effective_overrides
from fedlocal.utils.spelling import to_stored_spelling

# The entry of a sweep's record with the keys that have several values.
VARYING_KEY = "hydra.runtime.varying"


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
    if metadata["config"]["dataset"].get("validation_only"):
        varying = f"tuning {varying}"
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
