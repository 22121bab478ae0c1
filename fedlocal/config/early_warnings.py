"""Pass the warnings that precede a job on to that job, which may run in another process."""

import json
from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig, open_dict

from fedlocal.utils.run_warnings import WarningLog

# Warnings about the command line, which concern all of its jobs.
COMMAND_WARNINGS = WarningLog()
# Key in `hydra.runtime`.
_KEY = "warnings"


def attach_config_warnings(cfg: DictConfig, messages: Mapping[str, str]) -> None:
    """Store the warnings from composing `cfg` in `cfg.hydra.runtime`, for the job to read later.

    The job may run in another process. `messages` maps each warning's text to its category.
    """
    if messages:
        with open_dict(cfg.hydra.runtime):
            # OmegaConf would resolve a reference that a message quotes.
            cfg.hydra.runtime[_KEY] = json.dumps(messages).replace("$", r"\u0024")


def get_config_warnings(hydra_config: Any) -> dict[str, str]:
    """Return the warnings issued while a configuration was composed, as {text: category}.

    `hydra_config` is the node `cfg.hydra`, in which they were stored.
    """
    return json.loads(hydra_config.runtime[_KEY]) if _KEY in hydra_config.runtime.keys() else {}
