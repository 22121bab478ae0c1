"""The keys and groups of conf/config.yaml."""

from functools import cache
from importlib.resources import files
from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from fedlocal.utils.reading import read_text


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


def is_primary_key(group: str, name: str) -> bool:
    """Return whether conf/config.yaml gives a key to every option of a group.

    >>> is_primary_key("model", "l2"), is_primary_key("model", "hidden")
    (True, False)
    """
    return name in _read_primary_config().get(group, {}).keys()
