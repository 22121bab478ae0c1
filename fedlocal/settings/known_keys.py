"""The keys and groups of conf/config.yaml, and the optional keys that no file lists."""

import re
from collections.abc import Mapping
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.utils.files.reading import read_text

# A module, and a name in it.
DOTTED_NAME = re.compile(r"(?!\d)\w+(\.(?!\d)\w+)+")
# Groups that may have several options in a run.
MULTI_OPTION_GROUPS = ("metrics", "experiment")
# Keys of the group dataset that any loader may be given, with their types.
SHARED_DATASET_KEYS = {
    **dict.fromkeys(("limit", "train_limit", "folds", "fold"), int | None),
    "held_out": str | int | None,
    "public_examples": int | None,
    "stream": bool | None,
    "workers": int,
    "validation_only": bool,
}
# Keys of the group model that apply to any model, unless its function takes them itself.
SHARED_MODEL_KEYS = {
    "frozen_dtype": str | None,
    "gradient_checkpointing": bool,
    "forward": str | None,
    "adapter_only": bool,
}
# Keys of the group rate that fedlocal applies to any schedule, unless its target takes them itself.
SHARED_RATE_KEYS = {
    "warmup_steps": int | None,
    "warmup_first": float,
    "warmup_by_round": bool,
    "by_steps": bool,
    "decay_steps": int | None,
}
OPTIONAL_KEYS = {
    "partition.bins",
    "clock.gradients_per_step",
    *(f"dataset.{key}" for key in SHARED_DATASET_KEYS),
    *(f"model.{key}" for key in SHARED_MODEL_KEYS),
    *(f"rate.{key}" for key in SHARED_RATE_KEYS),
}


@cache
def _read_primary_config() -> DictConfig:
    main = OmegaConf.create(read_text(Path(str(files("fedlocal.conf") / "config.yaml"))))
    assert isinstance(main, DictConfig)
    return main


@cache
def read_top_level_names() -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return (top-level keys, config group names) of conf/config.yaml."""
    main = _read_primary_config()
    chosen = [item for item in main.defaults if not isinstance(item, str)]
    groups = [str(name) for item in chosen for name in item if not str(name).startswith("override")]
    return tuple(str(key) for key in main if key not in ("defaults", "hydra")), tuple(groups)


def is_builtin_target(target: object) -> bool:
    """Return whether a `_target_` lies in one of fedlocal's packages."""
    return str(target).startswith(("fedlocal.", "strategies.", "partitions."))


def is_primary_key(group: str, name: str) -> bool:
    """Return whether conf/config.yaml gives a key to every option of a group.

    >>> is_primary_key("model", "l2"), is_primary_key("model", "hidden")
    (True, False)
    """
    return name in _read_primary_config().get(group, {}).keys()


def parse_import_path(group: str, option: object) -> str | None:
    """Return the user's class or function that `group=module.Name` names; None for other options.

    >>> parse_import_path("model", "net.Small"), parse_import_path("model", "cnn.yaml")
    ('net.Small', None)
    """
    is_dotted = isinstance(option, str) and DOTTED_NAME.fullmatch(option)
    is_component = group != "experiment" and group in read_top_level_names()[1]
    is_file = str(option).endswith((".yaml", ".yml", ".py"))
    return str(option) if is_dotted and is_component and not is_file else None


def has_custom_dataset_loader(dataset_config: Any) -> bool:
    """Return whether the config `dataset_config` has a user-written loader as its `_target_`."""
    is_named = isinstance(dataset_config, Mapping) and "_target_" in dataset_config
    return is_named and not str(dataset_config["_target_"]).startswith("fedlocal.")
