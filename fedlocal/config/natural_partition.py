"""Choose the natural partition for a table with a client column or with one file per client."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from hydra.core.hydra_config import HydraConfig
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

NATURAL_OVERRIDE = "partition=natural"
CSV_TARGET = "fedlocal.data.csv"
# Datasets with a setting `client`.
CLIENT_COLUMN_TARGETS = (CSV_TARGET, "fedlocal.data.huggingface", "fedlocal.data.instructions")


def compose_with_default_partition(
    compose_with: Callable[..., DictConfig], is_partition_chosen: Callable[[], bool]
) -> DictConfig:
    """Compose a run's config, defaulting to `partition=natural` for data that identify clients.

    Such data have a client column, or are a folder with one CSV file per client. A partition given
    on the command line is always kept. The decision uses the composed values, so the dataset's path
    may be quoted, swept or interpolated.

    Args:
        compose_with: Composes the configuration, with its arguments as additional overrides.
        is_partition_chosen: Returns whether a YAML file of the configuration chooses the partition.
    """
    cfg = compose_with()
    overridden = {one.lstrip("+").partition("=")[0] for one in get_unresolved_job_overrides(cfg)}
    target = OmegaConf.select(cfg, "dataset._target_", throw_on_resolution_failure=False)
    if "partition" in overridden or target not in CLIENT_COLUMN_TARGETS:
        return cfg
    client = _resolve_dataset_setting(cfg, "client")
    path = _resolve_dataset_setting(cfg, "path")
    has_client_column = "dataset.client" in overridden and client not in ("", None)
    is_folder = target == CSV_TARGET and bool(path) and Path(str(path)).expanduser().is_dir()
    # The command line takes precedence over files.
    if not (
        has_client_column
        or (is_folder and ({"dataset", "dataset.path"} <= overridden or not is_partition_chosen()))
    ):
        return cfg
    try:
        natural = compose_with(NATURAL_OVERRIDE)
    except HydraException:
        return cfg
    # Giving a setting of another partition counts as choosing that partition.
    return natural if {*natural.partition} <= {"_target_", "_partial_", "min_size", "seed"} else cfg


def get_unresolved_job_overrides(cfg: DictConfig) -> list[str]:
    """Return the job's overrides from `cfg.hydra`, with `${...}` references left unresolved."""
    written: Any = OmegaConf.to_container(cfg.hydra.overrides.task, resolve=False)
    return written


def _resolve_dataset_setting(cfg: DictConfig, key: str) -> object:
    """Return the resolved value of `cfg.dataset[key]`; None if it is missing or unresolvable.

    `${hydra:...}` references work here although Hydra has not started the job yet.
    """
    hydra = HydraConfig.instance()
    before = hydra.cfg
    if key in cfg.dataset.keys() and OmegaConf.is_interpolation(cfg.dataset, key):
        hydra.cfg = OmegaConf.masked_copy(cfg, ["hydra"])  # pyright: ignore[reportAttributeAccessIssue]
    try:
        return OmegaConf.select(cfg.dataset, key)
    except OmegaConfBaseException:
        return None
    finally:
        hydra.cfg = before
