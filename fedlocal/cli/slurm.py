"""Requeue Slurm jobs that run out of time, and let the tasks of srun share a run."""

from typing import Any

from hydra.experimental.callback import Callback
from omegaconf import DictConfig, OmegaConf

from fedlocal.cli.ranks import is_distributed
from fedlocal.utils.launchers import export_torchrun_variables, get_rank

REQUEUE_KEY = "hydra.launcher.max_num_timeout"
# Requeues are limited: a job may never reach its first checkpoint.
MAX_REQUEUES = 20


class Requeue(Callback):
    """Hydra callback that lets Slurm jobs be requeued when they reach their time limit.

    It raises `hydra.launcher.max_num_timeout` from its default of 0 to `MAX_REQUEUES`, unless the
    command line sets that key.
    """

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Set the requeue limit before Hydra creates the launcher, wherever it was chosen."""
        given: Any = OmegaConf.to_container(config.hydra.overrides.hydra, resolve=False)
        if OmegaConf.select(config, REQUEUE_KEY) == 0 and not any(
            f"{REQUEUE_KEY}=" in one for one in given
        ):
            OmegaConf.update(config, REQUEUE_KEY, MAX_REQUEUES)


class JoinTasks(Callback):
    """Hydra callback that joins the Slurm tasks of one `srun` into one distributed run.

    With `runtime=distributed`, each task becomes a rank. Only rank 0 gets an output folder.
    """

    def on_run_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Find this task's rank before Hydra creates a folder, which only rank 0 has."""
        if is_distributed(config):
            export_torchrun_variables()
        if get_rank():
            config.hydra.run.dir = "."
            config.hydra.output_subdir = None
