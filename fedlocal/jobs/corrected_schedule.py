"""Resume a run whose default learning rate schedule counted rounds, as before version 0.9."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedlocal.config.schedule_horizon import BY_STEPS_KEY
from fedlocal.utils.flat_config import flatten
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# The setting that describes a run which stored none, so that a resume may state it.
SCHEDULE_BY_ROUNDS: Mapping[str, Any] = {BY_STEPS_KEY: False}


def is_schedule_corrected(stored: Mapping[str, Any], current: Mapping[str, Any]) -> bool:
    """Return whether only the current configuration has a schedule that follows the steps."""
    return flatten(current).get(BY_STEPS_KEY) is True and BY_STEPS_KEY not in flatten(stored)


def warn_of_corrected_schedule(folder: Path, completed_rounds: int | None) -> None:
    """Warn that a stored run had the wrong schedule; a finished run passes None."""
    if completed_rounds is None:
        outcome = "is finished and keeps its results"
    else:
        outcome = f"has other learning rates from round {completed_rounds + 1} on"
    log.warning(
        "%s %s: before 0.9, its schedule ignored that the rounds differ in length; run again in a"
        " new folder to correct all rounds",
        folder,
        outcome,
    )
