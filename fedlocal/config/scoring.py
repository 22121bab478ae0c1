"""Read the optional keys `scoring.*`."""

from dataclasses import fields

from omegaconf import DictConfig, OmegaConf

from fedlocal.objective.scoring.settings import Scoring
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_KEYS = [field.name for field in fields(Scoring)]


def has_scoring_settings(cfg: DictConfig) -> bool:
    """Return whether `cfg.scoring` holds fedlocal's settings for scoring model outputs.

    It does if it is a mapping without `_target_`. Anything else is a user's own key of that name.
    """
    given = cfg.get("scoring")
    return isinstance(given, DictConfig) and "_target_" not in given


def build_scoring(cfg: DictConfig) -> Scoring:
    """Build the settings for scoring model outputs against targets, from the keys `scoring.*`.

    Raises:
        ValueError: A value is invalid. If another setting interpolates `${scoring...}`, the keys
            are instead taken as the user's own variables, and the defaults are returned.
    """
    if not has_scoring_settings(cfg):
        return Scoring()
    is_variable = "${scoring" in str(OmegaConf.to_container(cfg, resolve=False))
    for key in cfg.scoring:
        if key not in _KEYS and not is_variable:
            log.warning("nothing reads the key scoring.%s%s", key, did_you_mean(str(key), _KEYS))
    try:
        return Scoring(**{key: cfg.scoring.get(key) for key in _KEYS})
    except ValueError:
        if is_variable:
            return Scoring()
        raise
