"""The Hydra plugin `hydra/launcher=stacked`; Hydra looks for launchers only in this package."""

from collections.abc import Sequence
from functools import partial
from math import ceil
from typing import Any

from hydra.core.utils import JobReturn, run_job, setup_globals
from hydra.types import HydraContext
from omegaconf import DictConfig, open_dict

from hydra_plugins.fedlocal_sweeps import Job, LocalLauncher


class StackedLauncher(LocalLauncher):
    """Runs the jobs of a sweep interleaved, with the clients of all jobs in one batch.

    Each job writes the same files as when it runs alone. Jobs whose clients cannot share a batch
    are interleaved too.

    Attributes:
        jobs_at_once: Maximum number of jobs in a stack; the other jobs wait.
        n_jobs: Number of parallel stacks, each in a separate process.
    """

    def __init__(self, jobs_at_once: int = 32, n_jobs: int = 1) -> None:
        super().__init__(n_jobs, jobs_at_once)
        if jobs_at_once < 1:
            raise ValueError(f"hydra.launcher.jobs_at_once must be >= 1, got {jobs_at_once}")

    def _choose_stack_size(self, jobs: int) -> int:
        return min(self.jobs_at_once, max(1, ceil(jobs / self.n_jobs)))

    def _run_jobs(self, jobs: Sequence[Job], signals: list[int] | None = None) -> list[JobReturn]:
        from fedlocal.cli.sweeps.stacked import train_jobs_in_lockstep
        from fedlocal.utils.machine.device import use_cudnn_determinism
        from fedlocal.utils.machine.interrupt import defer_signals
        from fedlocal.utils.machine.launchers import set_variables

        if signals is None:
            # Many of rich's progress bars would overwrite each other.
            with set_variables({"TTY_COMPATIBLE": "0"}), defer_signals() as signals:
                return self._run_jobs(jobs, signals)
        setup_globals()
        # The flags belong to the process: a job that ends must leave them to the running jobs.
        with use_cudnn_determinism(self._deterministic):
            return train_jobs_in_lockstep(
                [partial(self._run_stacked_job, *job, signals) for job in jobs]
            )

    @property
    def _deterministic(self) -> bool | None:
        """The sweep's `deterministic` setting; a job with another value is not interleaved."""
        assert self.config is not None
        return self.config.deterministic

    def _run_stacked_job(
        self, number: int, overrides: Sequence[str], signals: list[int]
    ) -> JobReturn:
        """Compose and run one job with Hydra's callbacks; `signals` collects deferred signals."""
        from fedlocal.cli.hydra_job import prepare_job_with_error_handling
        from fedlocal.settings.errors import COMPOSITION_ERRORS

        assert self.hydra_context is not None and self.config is not None
        loader = self.hydra_context.config_loader
        callbacks = self.hydra_context.callbacks
        try:
            config = loader.load_sweep_config(self.config, list(overrides))
        except COMPOSITION_ERRORS as error:
            return self.skip_invalid_job((number, overrides), error)
        with open_dict(config):
            config.hydra.job.id = config.hydra.job.num = number

        def prepare(cfg: DictConfig) -> Any:
            assert self.task_function is not None
            callbacks.on_job_start(config=config, task_function=self.task_function)
            return prepare_job_with_error_handling(
                cfg, [], signals, stacked=cfg.deterministic is self._deterministic
            )

        # `run_job` only prepares the job: Hydra's configuration is global, and would be another
        # job's after a wait. It gets no callbacks, since it would call them before the job ends.
        job = run_job(
            hydra_context=HydraContext(loader, type(callbacks)()),
            task_function=prepare,
            config=config,
            job_dir_key="hydra.sweep.dir",
            job_subdir_key="hydra.sweep.subdir",
        )
        job.return_value = job.return_value()
        callbacks.on_job_end(config=config, job_return=job)
        return job
