"""Read the optional keys `scoring.*`."""

from collections.abc import Mapping
from dataclasses import fields

from omegaconf import DictConfig

from fedlocal.objective.scoring.settings import Scoring
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_KEYS = [field.name for field in fields(Scoring)]


def build_scoring(cfg: DictConfig) -> Scoring:
    """Build the settings for scoring model outputs against targets, from the keys `scoring.*`.

    Raises:
        ValueError: A value is invalid.
    """
    given = cfg.get("scoring") or {}
    if not isinstance(given, Mapping):
        raise ValueError(f"scoring must have keys, as in scoring.task=binary; got {given!r}")
    for key in given:
        if key not in _KEYS:
            log.warning("nothing reads the key scoring.%s%s", key, did_you_mean(str(key), _KEYS))
    return Scoring(**{key: given.get(key) for key in _KEYS})
