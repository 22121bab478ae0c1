"""Settings that a run keeps when it goes on, although their defaults are others by then."""

import json
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.provenance import (
    FILE,
    TARGET,
    Origin,
    given,
    is_bound,
    load_origin,
    same_part,
)
from fedlocal.config.baselines import override_key
from fedlocal.config.errors import ConfigError
from fedlocal.config.named_clients import NATURAL, take_open_settings, use_natural
from fedlocal.config.own_clients import TABLE
from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.formats import BROUGHT, FORMAT, READING, with_former_settings
from fedlocal.utils.reading import parsing, read_json
from fedlocal.utils.version import __version__

log = logging.getLogger(__name__)

# Keys for the length of a run.
LENGTH = ("rounds", "steps")
# Keys whose null a run replaces by what its data and method give, and stores.
CHOSEN = ("K", "evaluate.clients", "goal.metric")
# Hydra's record of a sweep, in its folder.
SWEEP = "multirun.yaml"
# The version that began a sweep, in its folder, if that is before 0.5.
BEGAN = "began.json"


def keep_settings(cfg: DictConfig, overrides: Sequence[str], folder: Path) -> list[str]:
    """Give a run that goes on the defaults that it began with, and return them as overrides.

    A default may follow from the length of the run, or be another one in a later version.

    Args:
        cfg: Configuration of the run; changed in place.
        overrides: Its overrides.
        folder: Folder of the run. Nothing is kept if it holds none that was given the same.

    Raises:
        ConfigError: The origin of the run in the folder cannot be read.
    """
    before = _origin(folder) if (folder / FILE).is_file() else None
    now, began = Origin([*overrides], {}, {}, {}), _former_version(folder.parent)
    if before is None or given(before) != given(now):
        clients = [] if began is None else _keep_clients(cfg, {})
        return clients + (_keep_reading(cfg, folder.parent, began) if before is None else [])
    clients = _keep_clients(cfg, flatten(before.config))
    kept = {
        key: value
        for key, value in _defaults(before, now).items()
        if repr(OmegaConf.select(cfg, key)) != repr(value)
        and _is_own(cfg, key)
        and not (key.endswith(TARGET) and same_part(key, value, OmegaConf.select(cfg, key)))
    }
    own = {key for key in CHOSEN if OmegaConf.select(cfg, key) is None}
    for key, value in kept.items():
        OmegaConf.update(cfg, key, value, force_add=True)
    lines = {key: f"{key}={_text(value)}" for key, value in kept.items()}
    if told := [line for key, line in lines.items() if key not in own]:
        log.warning("%s keeps %s, as it began", folder, " ".join(told))
    return [*clients, *lines.values()]


def stored_reading(cfg: DictConfig, overrides: Sequence[str], folder: Path) -> Path | None:
    """Return the file that says how a run that goes on has read its table; None if there is none.

    A run that has no round yet reads the table anew, and so does one of format 3.
    """
    # Help and completion import this file, and need no torch.
    from fedlocal.api.local_run import CHECKPOINT
    from fedlocal.data.tables.preparation import PREPARATION, read_preparation
    from fedlocal.rounds.checkpoints.checkpoint import has_checkpoint

    path = folder / PREPARATION
    if cfg.dataset.get(TARGET) != TABLE or not has_checkpoint(folder / CHECKPOINT):
        return None
    if not path.is_file() or given(_origin(folder)) != given(Origin([*overrides], {}, {}, {})):
        return None
    try:
        return path if read_preparation(path).layouts else None
    except ValueError as error:
        raise ConfigError(str(error)) from error


def _keep_clients(cfg: DictConfig, stored: Mapping[str, Any]) -> list[str]:
    """Keep the data from deciding the partition and `K` again; return the same as overrides.

    Args:
        cfg: Configuration of the run; changed in place.
        stored: Settings that the run began with; none leaves the defaults, as up to version 0.4.
    """
    keys, scheme, lines = take_open_settings(cfg), f"partition.{TARGET}", list[str]()
    if "K" in keys and cfg.K is not None:
        cfg.K = stored.get("K", cfg.K)
        lines.append(f"K={cfg.K}")
    if "partition" in keys and stored.get(scheme) == NATURAL:
        use_natural(cfg)
    elif "partition" in keys:
        lines.append(f"{scheme}={OmegaConf.select(cfg, scheme)}")
    return lines


def _former_version(sweep: Path) -> str | None:
    """Return the version that began a sweep if it is before 0.5; otherwise None.

    A job that resumes stores the present version, so the sweep's folder keeps the former one.
    """
    if not (sweep / SWEEP).is_file():
        return None
    first = _first_job(sweep)
    if (sweep / BEGAN).is_file():
        with parsing(sweep / BEGAN, "the version that began a sweep"):
            return str(read_json(sweep / BEGAN)["fedlocal"])
    version = None if first is None else first.versions["fedlocal"]
    if version is None or tuple(map(int, version.split(".")[:2])) >= (0, 5):
        return None
    write_atomically(sweep / BEGAN, json.dumps({"format": FORMAT, "fedlocal": version}) + "\n")
    return version


def _first_job(sweep: Path) -> Origin | None:
    """Return the origin of the first job that has a readable one."""
    usual = [sweep / "0"] if (sweep / "0" / FILE).is_file() else []
    for folder in usual or sorted(path.parent for path in sweep.glob(f"*/{FILE}")):
        # A job reports its own damaged file.
        with suppress(ValueError):
            return load_origin(folder)
    return None


def _keep_reading(cfg: DictConfig, sweep: Path, began: str | None) -> list[str]:
    """Let a job that begins in a resumed sweep read its data as the sweep's other jobs do."""
    now, target = OmegaConf.select(cfg, READING), OmegaConf.select(cfg, f"dataset.{TARGET}")
    first = _first_job(sweep) if now is not None and (sweep / SWEEP).is_file() else None
    if first is None:
        return []
    dataset = first.config.get("dataset", {})
    if not same_part("dataset", dataset.get(TARGET, ""), target):
        # Each dataset has its own numbers of readings.
        dataset = with_former_settings({TARGET: target, "reading": now}, began or __version__)
    if (reading := dataset.get("reading", now)) == now:
        return []
    OmegaConf.update(cfg, READING, reading)
    return [f"{READING}={reading}"]


def _origin(folder: Path) -> Origin:
    try:
        return load_origin(folder)
    except ValueError as error:
        raise ConfigError(str(error)) from error


def _defaults(before: Origin, now: Origin) -> dict[str, Any]:
    """Return the settings of the run in the folder that neither command gives."""
    keys = {override_key(one) for origin in (before, now) for one in origin.overrides}
    same_length = _length(before) == _length(now)
    return {
        key: value
        for key, value in flatten(before.config).items()
        if key not in (*keys, "checkpoint.keep", "baselines") and (same_length or is_bound(key))
    }


def _length(origin: Origin) -> list[str]:
    return [one for one in origin.overrides if override_key(one) in LENGTH]


def _is_own(cfg: DictConfig, key: str) -> bool:
    """Return whether a key is in the configuration, and not in a group that it refers to.

    A user's own option may lack a setting that a later version brought.
    """
    own = flatten(OmegaConf.to_container(cfg, resolve=False))  # pyright: ignore[reportArgumentType]
    group, _, name = key.rpartition(".")
    return key in own or (name in BROUGHT and any(one.startswith(f"{group}.") for one in own))


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
