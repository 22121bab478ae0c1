"""The Hydra plugin `hydra/launcher=local`, the default; Hydra looks for launchers here only."""

import os
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from hydra._internal.core_plugins.basic_launcher import BasicLauncher
from hydra.core.utils import JobReturn, JobStatus
from omegaconf import DictConfig, OmegaConf

# Number and overrides of a job.
Job = tuple[int, Sequence[str]]


class LocalLauncher(BasicLauncher):
    """Runs the jobs of a sweep one after another, or several at once.

    Attributes:
        n_jobs: Jobs at once, each in a process of its own with its share of the cores and of the
            least busy GPU; -1 for as many as there are cores.
        jobs_at_once: Setting of the stacked launcher, which this one replaces in an experiment.
    """

    def __init__(self, n_jobs: int = 1, jobs_at_once: int = 1) -> None:
        super().__init__()
        if n_jobs < 1 and n_jobs != -1:
            raise ValueError(
                f"hydra.launcher.n_jobs must be >= 1, or -1 for all cores, got {n_jobs}"
            )
        # Elsewhere libraries do not work in a forked process.
        self._lacks_processes = n_jobs != 1 and sys.platform != "linux"
        if self._lacks_processes:
            n_jobs = 1
        self.jobs_at_once = jobs_at_once
        self.n_jobs = n_jobs if n_jobs > 0 else len(os.sched_getaffinity(0))

    def setup(self, *, config: DictConfig, **others: Any) -> None:
        """Refuse a typed `n_jobs` outside Linux; the jobs of a recipe run one after the other."""
        from fedlocal.settings.errors import ConfigError

        super().setup(config=config, **others)
        overrides: Any = OmegaConf.to_container(config.hydra.overrides.hydra, resolve=False)
        is_typed = any("launcher.n_jobs=" in one for one in overrides)
        if self._lacks_processes and is_typed:
            raise ConfigError(
                "hydra.launcher.n_jobs needs Linux; use hydra/launcher=joblib, or WSL 2 on Windows"
            )

    def launch(
        self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int
    ) -> Sequence[JobReturn]:
        """Run the jobs, in up to `n_jobs` processes, and return their results in order."""
        from fedlocal.cli.hydra_job import import_libraries_and_freeze_gc

        import_libraries_and_freeze_gc()
        from fedlocal.builders.data import cache_datasets_across_jobs

        jobs = [*enumerate(job_overrides, initial_job_idx)]
        size = self._choose_stack_size(len(jobs))
        stacks = [jobs[first : first + size] for first in range(0, len(jobs), size)]
        with cache_datasets_across_jobs():
            if self.n_jobs == 1:
                results = [self._run_jobs(stack) for stack in stacks]
            else:
                from fedlocal.cli.sweeps.processes import run_in_processes

                tasks = [partial(self._run_jobs, stack) for stack in stacks]
                on_crash = partial(self._record_crashed_jobs, stacks)
                results = run_in_processes(tasks, self.n_jobs, on_crash, self._should_assign_gpus())
        return [job for stack in results for job in stack]

    def _should_assign_gpus(self) -> bool:
        """Return whether `device` leaves the choice of a GPU open; otherwise no GPU is queried."""
        assert self.config is not None
        # A reference may have a value only in a job.
        device = str(OmegaConf.select(self.config, "device", throw_on_resolution_failure=False))
        return device != "cpu" and ":" not in device

    def _choose_stack_size(self, jobs: int) -> int:
        """Return how many of a sweep's jobs run interleaved in one process."""
        return 1

    def _run_jobs(self, jobs: Sequence[Job], signals: list[int] | None = None) -> list[JobReturn]:
        """Run one stack of jobs; in a worker process, `signals` collects the deferred signals."""
        if signals is not None:
            from fedlocal.cli.hydra_job import prepare_job_with_error_handling

            # Exit codes of a sweep's jobs are in its folder.
            self.task_function = lambda cfg: prepare_job_with_error_handling(cfg, [], signals)()
        from fedlocal.settings.errors import COMPOSITION_ERRORS

        ((number, overrides),) = jobs
        try:
            return [*super().launch([overrides], number)]
        except COMPOSITION_ERRORS as error:
            return [self.skip_invalid_job(jobs[0], error)]

    def skip_invalid_job(self, job: Job, error: Exception) -> JobReturn:
        """Skip a job that cannot be composed, although each of its settings is valid alone."""
        from fedlocal.settings.errors import format_error_line
        from fedlocal.settings.known_keys import read_top_level_names
        from fedlocal.settings.overrides import list_overrides

        assert self.config is not None
        swept_keys = {
            one.partition("=")[0] for one in job[1] if one not in list_overrides(self.config)
        }
        # Another option of a group may have the key that this one lacks.
        if job[0] == 0 and self.n_jobs == 1 and swept_keys.isdisjoint(read_top_level_names()[1]):
            # No setting has been checked: this is a search, and no later job would be better.
            raise error
        return self._record_job_failure(job, 2, format_error_line(error))

    def _record_crashed_jobs(
        self, stacks: Sequence[Sequence[Job]], index: int, exit_code: int
    ) -> list[JobReturn]:
        """Record the jobs of the stack at `index` as failed, after their process has died."""
        reason = f"its process ended with code {exit_code}"
        if exit_code == -signal.SIGKILL:
            reason = "interrupted: its process was killed, perhaps for lack of memory"
        return [self._record_job_failure(job, 1, reason) for job in stacks[index]]

    def _record_job_failure(self, job: Job, exit_code: int, reason: str) -> JobReturn:
        """Record a failure in the sweep's folder; report completion, so that Hydra continues."""
        from fedlocal.cli.failures import record_failed_job
        from fedlocal.cli.sweeps.launch import SUBDIR_PREFIX
        from fedlocal.settings.overrides import is_hydra_override

        assert self.config is not None
        folders = [one.removeprefix(SUBDIR_PREFIX) for one in job[1] if SUBDIR_PREFIX in one]
        number = int(folders[-1]) if folders else job[0]
        overrides = [one for one in job[1] if not is_hydra_override(one)]
        record_failed_job(Path(self.config.hydra.sweep.dir), number, overrides, exit_code, reason)
        return JobReturn(status=JobStatus.COMPLETED)
