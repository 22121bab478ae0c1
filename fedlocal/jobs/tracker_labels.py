"""Name a job in trackers as the log names it."""

from pathlib import Path
from typing import Any

from fedlocal.config.baselines import override_key
from fedlocal.config.compose import build_config_for_trackers
from fedlocal.jobs.job_names import format_job_log_label
from fedlocal.tracking.tracker import CONFIG_LABEL, FULL_NAME, load_tracker_labels

# Keys in which the repetitions of one configuration differ.
_REPEAT_KEYS = ("seed", "dataset.fold")


def describe_job_for_trackers(
    folder: Path, metadata: dict[str, Any], sweep_name: str | None, is_resumed: bool
) -> tuple[dict[str, Any], str]:
    """Return the configuration and the name that trackers get.

    A job of a sweep is named by its label in the log, unless it has a stated name. A resumed run
    keeps the labels that it began with, also if it is resumed without its sweep.
    """
    config = build_config_for_trackers(metadata)
    if is_resumed:
        labels = load_tracker_labels(folder)
    elif sweep_name is not None:
        settings = [one for one in metadata["overrides"] if override_key(one) not in _REPEAT_KEYS]
        unseeded = metadata | {"overrides": settings, "name": "all seeds"}
        labels = [format_job_log_label(folder, one, sweep_name) for one in (metadata, unseeded)]
    else:
        labels = []
    if not labels:
        return config, metadata["name"]
    name, config_label = labels
    # A user's variable of the same name wins.
    config = {CONFIG_LABEL: config_label, FULL_NAME: metadata["name"]} | config
    return config, metadata["name"] if config.get("name") else name
