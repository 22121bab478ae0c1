"""Take the partition and `K` from data with client ids, unless the user sets them.

Only the loaded data show whether they name clients. So composition lists the settings that nobody
gave under the key `DATA_DERIVED_KEY`, and the build of a run fills them in and removes the key.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.settings.option_files import read_installed_file
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import format_count

if TYPE_CHECKING:
    from fedlocal.data.dataset import Dataset

log = get_logger(__name__)

DATA_DERIVED_KEY = "_from_data_"
CSV_TARGET = "fedlocal.data.csv"
NATURAL_TARGET = "partitions.natural"
DEFAULT_CLIENT_COUNT = 8
# Datasets of fedlocal whose files may name clients. Those of users may do so, too.
_DATASETS_WITH_CLIENT_IDS = (
    "csv", "femnist", "heart_disease", "huggingface", "imagefolder", "instructions", "leaf", "npz",
    "shakespeare", "text", "tiny_shakespeare", "tokens",
)  # fmt: skip


def mark_data_derived_settings(cfg: DictConfig, stated_keys: Collection[str]) -> None:
    """Record in `cfg` which of `partition` and `K` are not stated, and so are left to the data."""
    pop_data_derived_settings(cfg)
    target = OmegaConf.select(cfg, "dataset._target_", throw_on_resolution_failure=False)
    is_builtin = str(target).startswith("fedlocal.")
    if target is None or (
        is_builtin and target.rpartition(".")[2] not in _DATASETS_WITH_CLIENT_IDS
    ):
        return
    fixed = {*stated_keys}
    if not is_builtin and "${K}" in str(OmegaConf.to_container(cfg.dataset)):
        # These data depend on K.
        fixed.add("K")
    if has_partition_reference(cfg):
        # Another scheme may lack the setting that is referred to.
        fixed.add("partition")
    if keys := [key for key in ("partition", "K") if key not in fixed]:
        with open_dict(cfg):
            cfg[DATA_DERIVED_KEY] = keys


def has_partition_reference(settings: DictConfig | Sequence[str]) -> bool:
    """Return whether settings or overrides have a reference such as `${partition.alpha}`."""
    return re.search(r"\$\{\s*\.*partition\b", str(settings)) is not None


def has_client_count_reference(cfg: DictConfig) -> bool:
    """Return whether a setting other than `num_clients` interpolates the client count `${K}`."""
    text = str(OmegaConf.to_container(cfg)).replace("'num_clients': '${K}'", "")
    return re.search(r"\$\{[^{}]*\bK\b", text) is not None


@contextmanager
def temporary_default_client_count(cfg: DictConfig) -> Iterator[None]:
    """Set a null client count `cfg.K` to the default for the duration of a block.

    Settings that refer to `${K}` can then be resolved before the data have decided the real count.
    """
    if cfg.K is not None:
        yield
        return
    cfg.K = DEFAULT_CLIENT_COUNT
    try:
        yield
    finally:
        cfg.K = None


def pop_data_derived_settings(cfg: DictConfig) -> list[str]:
    """Remove from `cfg` and return the list of `mark_data_derived_settings`."""
    with open_dict(cfg):
        return [*cfg.pop(DATA_DERIVED_KEY, ())]


def fill_data_derived_settings(
    cfg: DictConfig, unset_keys: Collection[str], dataset: Dataset
) -> str:
    """Set the client count `K` and the partition so that each client id in the data is a client.

    Args:
        cfg: The configuration of a run; changed in place. A null `K` is always filled in.
        unset_keys: Those of "K" and "partition" that the user did not set, and that may be changed.
        dataset: The loaded data.

    Returns:
        A message that names the chosen values; "" if the data changed no default.
    """
    count = _count_natural_clients(cfg, dataset)
    if cfg.K is None:
        # The examples of a group stay together.
        most = len(dataset.x_train) if dataset.ties is None else dataset.ties.count
        cfg.K = count or _count_distinct_client_ids(dataset) or min(DEFAULT_CLIENT_COUNT, most)

    def format_split() -> dict[str, str]:
        scheme = str(OmegaConf.select(cfg, "partition._target_")).rpartition(".")[2]
        return {"partition": f"partition={scheme}", "K": f"K={cfg.K}"}

    default_split = format_split()
    if not count:
        return ""
    # Another scheme may be unable to fill as many clients as the data name.
    can_fill = count * (cfg.partition.get("min_size") or 0) <= len(dataset.y_train)
    if "K" in unset_keys and ("partition" in unset_keys or has_natural_partition(cfg) or can_fill):
        cfg.K = count
    if "partition" in unset_keys and count >= cfg.K:
        use_natural_partition(cfg)
    if (split := format_split()) == default_split:
        return ""
    return f"the client ids of the data chose {' '.join(split[key] for key in unset_keys)}"


def has_natural_partition(cfg: DictConfig) -> bool:
    """Return whether `cfg` has `partition=natural`, which splits by the dataset's client ids."""
    return OmegaConf.select(cfg, "partition._target_") == NATURAL_TARGET


def use_natural_partition(cfg: DictConfig) -> None:
    """Switch `cfg` in place to `partition=natural`, which splits by the dataset's client ids."""
    if not has_natural_partition(cfg):
        cfg.partition = OmegaConf.create(read_installed_file("partition/natural"))


def warn_of_ignored_client_ids(cfg: DictConfig, dataset: Dataset, by_client_id: bool) -> None:
    """Warn if the partition is not `by_client_id` although the data have ids, or merges them."""
    count = _count_natural_clients(cfg, dataset)
    if not count:
        return
    client = cfg.dataset.get("client")
    path = cfg.dataset.get("path")
    place = f"the files in {path}" if Path(str(path)).expanduser().is_dir() else path
    source = f"dataset.client={client}" if client else place or dataset.name
    if not by_client_id:
        log.warning(
            f"the run does not use the clients of {source}; to use them, set partition=natural and"
            f" K={count}. This run pools their examples and splits them by"
            f" {cfg.partition._target_} over {format_count(cfg.K, 'client')}"
        )
    elif count > cfg.K:
        log.warning(f"K={cfg.K} merges the {count} clients of {source}; K={count} keeps them apart")


def _count_natural_clients(cfg: DictConfig, dataset: Dataset) -> int:
    """Return the number of natural clients, such as writers, according to the dataset's ids.

    Returns 0 if there are no ids, if a built-in loader generated them from the configured client
    count, or if the data stay on separate machines.
    """
    is_generated = (
        str(cfg.dataset._target_).startswith("fedlocal.") and "num_clients" in cfg.dataset
    )
    if dataset.here is not None or (is_generated and dataset.client_names is None):
        return 0
    return _count_distinct_client_ids(dataset)


def _count_distinct_client_ids(dataset: Dataset) -> int:
    """Return the number of distinct client ids in the training set; 0 without ids."""
    import numpy as np

    ids = dataset.client_ids
    block = 1 << 18
    if ids is None:
        return 0
    # In blocks, since a copy of the ids of a large token file would double their memory.
    parts = [np.unique(ids[first : first + block]) for first in range(0, len(ids), block)]
    return len(np.unique(np.concatenate(parts)))
