"""The command's side of a shared engine: start it, hand it jobs, and replace it if need be."""

import os
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import torch
from flwr.app import UserConfig

from fedlocal.config.compose import get_job_variables
from fedlocal.flower.app_bundle import write_app
from fedlocal.flower.engine import EngineError, PlacedEngine, run_app_in_stages
from fedlocal.flower.shared.job_folder import JOB_FOLDER_KEY, EngineJob, JobFolder
from fedlocal.utils.device import MEMORY_SHARE_VARIABLE
from fedlocal.utils.gpu_assignment import ASSIGNED_GPU

SHARED_SERVER_APP = "fedlocal.flower.shared.server_app:app"
SHARED_CLIENT_APP = "fedlocal.flower.shared.client_app:app"
# The variables with a job's share of GPU memory, which can change in a running process.
_SHARE_VARIABLES = (MEMORY_SHARE_VARIABLE, ASSIGNED_GPU)


class _StartSettings(NamedTuple):
    """Everything that is fixed when an engine starts; jobs must agree on it to share the engine.

    Attributes:
        engine: The nodes, cores and GPUs, without the job's share of GPU memory.
        device: The server's device.
        variables: The setting `hydra.job.env_set`. Libraries read some variables only at startup.
    """

    engine: PlacedEngine
    device: torch.device
    variables: dict[str, str]


class _RunningEngine(NamedTuple):
    """An engine that has started, or starts at its first job.

    Attributes:
        settings: Its settings.
        environment: The command's environment at its start.
        folder: The folder from which it takes its jobs.
        stages: The generator that runs one job per step.
    """

    settings: _StartSettings
    environment: dict[str, str]
    folder: JobFolder
    stages: Generator[None]


class SharedEngine:
    """Runs jobs on Flower's engine, and keeps the engine running for the next job."""

    def __init__(self) -> None:
        self._running: _RunningEngine | None = None
        self._exits = ExitStack()

    def run_job(
        self,
        config: UserConfig,
        engine: PlacedEngine,
        device: torch.device,
        on_start: Callable[[], None],
        on_line: Callable[[str], None],
    ) -> None:
        """Run a job to its end, on the running engine if that suits the job.

        Args:
            config: The run config of fedlocal's ServerApp and ClientApp.
            engine: The nodes, cores and GPUs that the job needs.
            device: The server's device.
            on_start: Called before a new engine starts.
            on_line: Called with every line that a new engine prints, also in later jobs.

        Raises:
            EngineError: The job has failed. Its engine has ended.
        """
        fixed = dict(engine.environment)
        share = {name: fixed.pop(name) for name in _SHARE_VARIABLES if name in fixed}
        settings = _StartSettings(replace(engine, environment=fixed), device, get_job_variables())
        if self._running is None or self._running.settings != settings:
            self.close()
            on_start()
            self._running = self._prepare_engine(settings, on_line)
        folder = self._running.folder
        changed = dict(os.environ.items() - self._running.environment.items())
        folder.submit_job(EngineJob(config, os.getcwd(), changed | share))
        try:
            next(self._running.stages)
        except (StopIteration, EngineError) as end:
            # An engine that cannot clean up after a completed job ends, and only that is lost.
            has_failed = isinstance(end, EngineError) and folder.has_job()
            self.close()
            if has_failed:
                raise
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End the engine's processes, if it runs, and remove its folder."""
        self._running = None
        self._exits.close()

    def _prepare_engine(
        self, settings: _StartSettings, on_line: Callable[[str], None]
    ) -> _RunningEngine:
        """Write the app of an engine, which starts at the first step of its generator."""
        # Only its owner can open a temporary folder.
        path = Path(self._exits.enter_context(TemporaryDirectory(prefix="fedlocal-jobs-")))
        config = {JOB_FOLDER_KEY: str(path)}
        app = write_app(path / "app", "fedlocal", SHARED_SERVER_APP, SHARED_CLIENT_APP, config)
        stages = run_app_in_stages(app, settings.engine, on_line)
        self._exits.enter_context(closing(stages))
        return _RunningEngine(settings, dict(os.environ), JobFolder(path), stages)
