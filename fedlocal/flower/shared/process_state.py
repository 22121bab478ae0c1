"""Give each job a server or actor process that is like a new one."""

import gc
import os
import random
import sys
from collections.abc import Iterable
from importlib import import_module
from importlib.util import find_spec

import numpy as np
import torch

from fedlocal._compat.class_cache import clear_class_caches
from fedlocal.config.user_modules import forget_user_modules
from fedlocal.flower.shared.job_folder import EngineJob
from fedlocal.runtime.thread_count import reset_thread_count
from fedlocal.tracking.open_runs import finish_open_tracker_runs
from fedlocal.utils.memory import release_freed_memory
from fedlocal.utils.run_warnings import pop_pre_run_warnings
from fedlocal.utils.user_code import get_top_level_package


class ProcessState:
    """The state of this process before its first job, to which it returns after each job.

    Create it after the imports of fedlocal and before those of the user's code.

    Attributes:
        job: The job that the process works on; None between jobs.
    """

    def __init__(self) -> None:
        self.job: EngineJob | None = None
        self._directory = os.getcwd()
        self._environment = dict(os.environ)
        self._packages = {*map(get_top_level_package, [*sys.modules])}
        self._repeatable_modules = set[str]()
        # The collections between jobs need not visit the libraries.
        gc.freeze()

    def enter_job(self, job: EngineJob) -> None:
        """Take on a job's working directory and environment variables."""
        self.job = job
        os.chdir(job.directory)
        os.environ.update(job.environment)

    def leave_job(self) -> None:
        """Discard what the job has left in the process, and free its memory.

        Raises:
            ImportError: A file of the user's cannot run a second time in this process.
        """
        assert self.job is not None
        finish_open_tracker_runs()
        self._check_repeated_import(forget_user_modules(self._packages))
        pop_pre_run_warnings()
        reset_thread_count()
        _reseed_generators()
        _free_memory()
        for name in self.job.environment:
            os.environ.pop(name, None)
            if name in self._environment:
                os.environ[name] = self._environment[name]
        os.chdir(self._directory)
        self.job = None

    def _check_repeated_import(self, modules: Iterable[str]) -> None:
        """Import unloaded modules on trial, so that no later job fails for running them again.

        A job may import a module in any round, when it is too late to start a new engine.
        """
        for name in modules:
            if name in self._repeatable_modules or not find_spec(get_top_level_package(name)):
                continue
            try:
                import_module(name)
            except Exception as error:
                raise ImportError(f"{name} cannot be imported again: {error}") from error
            self._repeatable_modules.add(name)
        forget_user_modules(self._packages)


def _reseed_generators() -> None:
    """Seed the global random generators from the system's entropy, as in a new process."""
    random.seed()
    np.random.seed()
    torch.seed()


def _free_memory() -> None:
    """Return the memory of unreachable objects to the system and to the GPU's driver."""
    clear_class_caches()
    if "torch._dynamo" in sys.modules:
        torch.compiler.reset()
    gc.collect()
    release_freed_memory()
    if torch.accelerator.is_available():
        torch.accelerator.empty_cache()
