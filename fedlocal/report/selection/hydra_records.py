"""Hydra's records in a run's folder, which describe the command that began the run."""

from pathlib import Path
from typing import Any, Literal

import yaml

from fedlocal.migrations import upgrade
from fedlocal.utils.reading import read_text
from fedlocal.utils.run_layout import HYDRA_RECORDS

_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


def read_hydra_yaml(folder: Path, name: Literal["config", "hydra", "overrides"]) -> Any:
    """Read a run's `.hydra/NAME.yaml` without resolving it; None if it is missing or damaged.

    The file is missing, for example, if the run folder was copied without its hidden files.
    """
    path = folder / HYDRA_RECORDS / f"{name}.yaml"
    try:
        record = upgrade("hydra", {name: yaml.load(read_text(path), _LOADER)}, path)[name]
    except OSError, ValueError, yaml.YAMLError:
        return None
    if name == "overrides":
        return [*map(str, record)] if isinstance(record, list) else None
    return record if isinstance(record, dict) else None
