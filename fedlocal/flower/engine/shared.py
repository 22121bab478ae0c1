"""The command's side of a shared engine: start it, hand it jobs, and replace it if need be."""

import os
import pickle
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import NamedTuple

import torch
from flwr.app import Context, RecordDict, UserConfig

from fedlocal.flower.engine.engine import EngineError, PlacedEngine, run_app_in_stages
from fedlocal.flower.host.app_bundle import write_app
from fedlocal.flower.host.process_groups import open_subprocess_group
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.machine.device import ASSIGNED_GPU, MEMORY_SHARE_VARIABLE
from fedlocal.utils.text import escape_control_characters

SHARED_SERVER_APP = "fedlocal.flower.shared.server_app:app"
SHARED_CLIENT_APP = "fedlocal.flower.shared.client_app:app"
# Variables that torch and scikit-learn set when they are imported, also in the engine.
_LIBRARY_VARIABLES = ("TORCHINDUCTOR_CACHE_DIR", "KMP_DUPLICATE_LIB_OK", "KMP_INIT_AT_FORK")

# Key of the folder's path in the run config of the shared engine.
JOB_FOLDER_KEY = "jobs"
# Action of the query with which the server ends a job on the nodes.
RELEASE_ACTION = "release"
# The variables with a job's share of GPU memory, which can change in a running process.
SHARE_VARIABLES = (MEMORY_SHARE_VARIABLE, ASSIGNED_GPU)


class _StartSettings(NamedTuple):
    """Everything that is fixed when an engine starts; jobs must agree on it to share the engine.

    Attributes:
        engine: The nodes, cores and GPUs, without the job's share of GPU memory.
        device: The server's device.
        variables: The command's environment. Libraries read some variables only at startup.
    """

    engine: PlacedEngine
    device: torch.device
    variables: dict[str, str]


class _RunningEngine(NamedTuple):
    """An engine's settings, its folder, and the generator that runs one job per step."""

    settings: _StartSettings
    folder: JobFolder
    stages: Generator[None]


class SharedEngine:
    """Runs jobs on Flower's engine, and keeps the engine running for the next job.

    Attributes:
        scratch: A folder that only its owner can open. It is deleted at `close`, and also if this
            process is killed.
    """

    def __init__(self) -> None:
        # The engine that has completed the last job.
        self._releasing: _RunningEngine | None = None
        self._engine_exits = ExitStack()
        self._guard = ExitStack()
        self.scratch = Path(mkdtemp(prefix="fedlocal-jobs-"))
        self._guard.enter_context(open_subprocess_group(self.scratch))

    def run_job(
        self,
        config: UserConfig,
        composed: bytes,
        engine: PlacedEngine,
        device: torch.device,
        on_start: Callable[[], None],
        on_line: Callable[[str], None],
    ) -> None:
        """Run a job to its end, on the running engine if that suits the job.

        Args:
            config: The run config of fedlocal's ServerApp and ClientApp.
            composed: See `EngineJob`.
            engine: The nodes, cores and GPUs that the job needs.
            device: The server's device.
            on_start: Called before a new engine starts.
            on_line: Called with every line that the engine prints. An engine keeps its first one.

        Raises:
            EngineError: The job has failed. Its engine has ended.
        """
        variables = {**os.environ, **engine.environment}
        share = {name: variables[name] for name in SHARE_VARIABLES if name in variables}
        job = EngineJob(config, os.getcwd(), share, composed)
        engine = replace(engine, environment=_select_fixed_variables(engine.environment))
        settings = _StartSettings(engine, device, _select_fixed_variables(os.environ))
        running = self._await_release()
        if running is not None and running.settings == settings:
            # The server withdraws this when it takes the job.
            running.folder.set_obstacle("the engine has ended since the last job")
            if not (obstacle := self._run_stage(running, job)):
                return
            on_line(escape_control_characters(f"WARNING: the job gets a new engine: {obstacle}"))
        self._engine_exits.close()
        on_start()
        path = Path(self._engine_exits.enter_context(TemporaryDirectory(dir=self.scratch)))
        app_config = {JOB_FOLDER_KEY: str(path)}
        app = write_app(path / "app", "fedlocal", SHARED_SERVER_APP, SHARED_CLIENT_APP, app_config)
        # The engine starts at the first step of this generator.
        stages = run_app_in_stages(app, settings.engine, on_line)
        self._engine_exits.enter_context(closing(stages))
        self._run_stage(_RunningEngine(settings, JobFolder(path), stages), job)

    def close(self) -> None:
        """End the engine's processes, if it runs, and remove its folders."""
        with self._guard, self._engine_exits:
            # The release also ends the tracker runs that the user's code has left open.
            self._await_release()

    def _await_release(self) -> _RunningEngine | None:
        """Return the last job's engine once it has discarded that job; None if it cannot."""
        running = self._releasing
        self._releasing = None
        try:
            if running is not None:
                next(running.stages)
        except StopIteration, EngineError:
            return None
        return running

    def _run_stage(self, running: _RunningEngine, job: EngineJob) -> str:
        """Let an engine run a job; return why the job needs a new engine instead, or else ""."""
        running.folder.submit_job(job)
        try:
            next(running.stages)
            self._releasing = None if running.folder.has_job() else running
        except EngineError:
            # If the job is complete, only the engine is lost.
            if running.folder.has_job() and not running.folder.read_obstacle():
                raise
        finally:
            obstacle = running.folder.read_obstacle()
            if self._releasing is None:
                self._engine_exits.close()
        return obstacle


def _select_fixed_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables on which the jobs of one engine must agree."""
    ignored = (*SHARE_VARIABLES, *_LIBRARY_VARIABLES)
    return {name: value for name, value in variables.items() if name not in ignored}


@dataclass(frozen=True)
class EngineJob:
    """The settings with which a job would start an engine of its own.

    Attributes:
        config: The run config of fedlocal's ServerApp and ClientApp.
        directory: The working directory.
        environment: The variables with the job's share of GPU memory.
        composed: The pickled result of composing the job's overrides, which takes a tenth of a
            second in every process that repeats it; empty if there is none.
    """

    config: UserConfig
    directory: str
    environment: dict[str, str]
    composed: bytes

    def create_context(self, shared: Context, state: RecordDict) -> Context:
        """Return a context like `shared`, with the job's run config and the given state."""
        return Context(shared.run_id, shared.node_id, shared.node_config, state, self.config)


@dataclass(frozen=True)
class JobFolder:
    """A folder that holds the current job, and a file for each actor that has worked on it."""

    path: Path

    @classmethod
    def from_context(cls, context: Context) -> JobFolder:
        """Return the folder that the run config of a shared engine names."""
        return cls(Path(str(context.run_config[JOB_FOLDER_KEY])))

    def submit_job(self, job: EngineJob) -> None:
        """Make a job the current one."""
        write_atomically(self._job_file, pickle.dumps(job))

    def has_job(self) -> bool:
        """Return whether a job was submitted and has not completed."""
        return self._job_file.exists()

    def read_job(self) -> EngineJob:
        """Return the current job."""
        return pickle.loads(self._job_file.read_bytes())

    def complete_job(self) -> None:
        """Record that the current job has ended without an error."""
        self._job_file.unlink()

    def set_obstacle(self, reason: str) -> None:
        """Record why the current job needs a new engine; "" says that it needs none."""
        write_atomically(self._obstacle_file, reason)

    def read_obstacle(self) -> str:
        """Return why the current job needs a new engine, or ""."""
        file = self._obstacle_file
        return file.read_text(encoding="utf-8") if file.exists() else ""

    def add_actor(self) -> None:
        """Record that this process holds the state of a job."""
        self._actor_file.touch()

    def remove_actor(self) -> None:
        """Record that this process holds no state of a job."""
        self._actor_file.unlink()

    def has_actors(self) -> bool:
        """Return whether any actor holds the state of a job."""
        return any(self.path.glob("actor-*"))

    @property
    def _job_file(self) -> Path:
        return self.path / "job.pickle"

    @property
    def _obstacle_file(self) -> Path:
        return self.path / "obstacle.txt"

    @property
    def _actor_file(self) -> Path:
        return self.path / f"actor-{os.getpid()}"
