"""Settings of a run that the ServerApp resumes, whose defaults may have changed since."""

from pathlib import Path

from omegaconf import OmegaConf

from fedlocal.cli.provenance import given, load_origin
from fedlocal.config.baselines import override_key
from fedlocal.config.compose import Composed
from fedlocal.utils.flat_config import flatten

GPUS = "runtime.gpus"


def as_begun(composed: Composed, folder: Path) -> Composed:
    """Return the configuration with the overrides that the run in this folder began with.

    The command passes the defaults that a run keeps as further overrides. They must not be stored
    as such: a sweep recognizes its runs by their overrides, and a report groups runs by them.

    In a deployment `runtime.gpus` has no effect, and keeps its former default of 0.
    """
    try:
        before = load_origin(folder)
    except ValueError:
        # There is no run; or the file is damaged, which the run reports.
        return composed
    stored, cfg = flatten(before.config), composed.cfg

    def is_kept(override: str) -> bool:
        key = override_key(override)
        same = key in stored and stored[key] == OmegaConf.select(cfg, key)
        return same and override not in before.overrides

    overrides = [one for one in composed.overrides if not is_kept(one)]
    if given(before._replace(overrides=overrides)) != given(before):
        return composed
    if GPUS in stored and OmegaConf.select(cfg, GPUS) is None:
        OmegaConf.update(cfg, GPUS, stored[GPUS])
    return composed._replace(overrides=overrides)
