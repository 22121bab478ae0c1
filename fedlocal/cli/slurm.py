"""Requeue Slurm jobs that run out of time."""

from typing import Any

from hydra.experimental.callback import Callback
from omegaconf import DictConfig, OmegaConf

KEY = "hydra.launcher.max_num_timeout"
# Requeues are limited: a job may never reach its first checkpoint.
TIMES = 20


class Requeue(Callback):
    """Hydra callback that replaces the launcher's default of 0 requeues, unless 0 is given."""

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Set the number before the launcher is made, wherever that was chosen."""
        given: Any = OmegaConf.to_container(config.hydra.overrides.hydra, resolve=False)
        if OmegaConf.select(config, KEY) == 0 and not any(f"{KEY}=" in one for one in given):
            OmegaConf.update(config, KEY, TIMES)
