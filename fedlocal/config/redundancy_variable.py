"""Recognize a user's own variable named `redundancy`, which was a free name up to 0.8.

The variable keeps its place, so that references, stored runs and reports read it as before. A
marker beside it says that it adds no copies.
"""

import re
from collections.abc import Callable, Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from fedlocal.config.replaced_options import ConfigFile
from fedlocal.utils.formats import OWN_REDUNDANCY_KEY
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)

# Settings that may quote fedlocal's key in order to label a run.
_LABEL_KEYS = ("name", "tracking", "hydra")


def is_copied_fraction(value: Any) -> bool:
    """Return whether `value` is valid for fedlocal's key `redundancy`."""
    return type(value) in (int, float) and 0 <= value < 1


def adds_redundancy_variable(override: str) -> bool:
    """Return whether an override adds the user's own `redundancy`, as one + does."""
    return override.startswith(("+redundancy=", "+redundancy."))


def mark_redundancy_variable(
    cfg: DictConfig,
    overrides: Sequence[str],
    read_files: Callable[[], list[ConfigFile]],
    predates_key: bool,
) -> None:
    """Mark `cfg.redundancy` as the user's own variable, with a warning, if it is one.

    One + always adds a variable. A user's file or ++ may also set fedlocal's key. They define a
    variable if another setting reads it, if it is no fraction, or if the sweep predates the key.

    Args:
        cfg: The configuration of a run; changed in place.
        overrides: Its overrides.
        read_files: Returns the files from which it was composed.
        predates_key: Whether the run is a job of a sweep that began before fedlocal had the key.
    """
    is_forced = any(one.startswith(("++redundancy=", "++redundancy.")) for one in overrides)
    if any(map(adds_redundancy_variable, overrides)):
        advice = "write redundancy=... without the +"
    elif (predates_key or _is_used_as_variable(cfg)) and (
        is_forced or any(map(_defines_variable, read_files()))
    ):
        advice = "rename your variable, and set redundancy to a number in [0, 1)"
    else:
        return
    with open_dict(cfg):
        cfg[OWN_REDUNDANCY_KEY] = True
    log_warning_once(
        log, f"redundancy is your own variable, and adds no copies; for fedlocal's key, {advice}"
    )


def _is_used_as_variable(cfg: DictConfig) -> bool:
    """Return whether `redundancy` is no fraction, or a setting other than a label refers to it."""
    value = OmegaConf.select(cfg, "redundancy", default=0, throw_on_resolution_failure=False)
    unresolved: Any = OmegaConf.to_container(cfg)
    text = str([setting for key, setting in unresolved.items() if key not in _LABEL_KEYS])
    is_referenced = re.search(r"\$\{(oc\.select:)?\.*redundancy\b", text) is not None
    return is_referenced or not is_copied_fraction(value)


def _defines_variable(file: ConfigFile) -> bool:
    """Return whether a file other than conf/config.yaml sets `redundancy` or a key below it."""
    has_key = any(key.partition(".")[0] == "redundancy" for key in file.settings)
    return has_key and file.path != "config"
