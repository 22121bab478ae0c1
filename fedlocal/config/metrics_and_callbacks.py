"""Construction of the metrics and callbacks of a configuration, and of its test examples."""

from typing import Any

import numpy as np
from omegaconf import DictConfig

from fedlocal.config.keys import EXTENSIONS, has_extensions
from fedlocal.config.partitions_used import Partition
from fedlocal.config.target_lookup import function_of
from fedlocal.data.dataset import Dataset
from fedlocal.data.held_out import HeldOut
from fedlocal.rounds.callbacks import check_callbacks


def metrics_of(cfg: DictConfig) -> dict[str, Any]:
    """Return the chosen metrics by name: functions with bound keywords, or instances of classes.

    Raises:
        ValueError: One cannot be made.
    """
    return {
        str(name): function_of(f"metrics.{name}", part) for name, part in _parts(cfg, "metrics")
    }


def callbacks_of(cfg: DictConfig) -> list[Any]:
    """Return the callbacks.

    Raises:
        ValueError: One cannot be made, or has none of the methods.
    """
    return check_callbacks(
        [function_of(f"callbacks.{name}", p) for name, p in _parts(cfg, "callbacks")]
    )


def extensions_of(cfg: DictConfig) -> list[Any]:
    """Return the user's own extensions.

    Raises:
        ValueError: One cannot be made.
    """
    parts = _parts(cfg, EXTENSIONS) if has_extensions(cfg) else ()
    return [function_of(f"{EXTENSIONS}.{name}", part) for name, part in parts]


def client_test_of(cfg: DictConfig, dataset: Dataset, partition: Partition) -> HeldOut | None:
    """Return the natural test examples of each client; None where they are not used or not known.

    They are used with `partition=natural`, where a client has all examples of its owners.
    """
    owners, ids = dataset.client_ids, dataset.test_client_ids
    natural = str(cfg.partition._target_).endswith(".natural")
    if not (cfg.evaluate.clients and natural) or owners is None or ids is None:
        return None
    assert dataset.x_test is not None and dataset.y_test is not None
    own = [np.unique(owners[held]) for held in partition]
    rows = tuple(np.flatnonzero(np.isin(ids, names)) for names in own)
    return HeldOut(dataset.x_test, dataset.y_test, rows)


def _parts(cfg: DictConfig, group: str) -> list[tuple[Any, DictConfig]]:
    """Return the named parts of a group.

    Raises:
        ValueError: One has no `_target_`.
    """
    parts = [*(cfg.get(group) or {}).items()]
    for name, part in parts:
        if not isinstance(part, DictConfig) or "_target_" not in part:
            raise ValueError(
                f"{group}.{name}={part} has no _target_; give +{group}.{name}._target_=FILE.NAME"
            )
    return parts
