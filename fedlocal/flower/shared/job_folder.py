"""The private folder through which a command hands its jobs to a running engine."""

import os
import pickle
from dataclasses import dataclass
from pathlib import Path

from flwr.app import Context, RecordDict, UserConfig

from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.machine.device import ASSIGNED_GPU, MEMORY_SHARE_VARIABLE

# Key of the folder's path in the run config of the shared engine.
JOB_FOLDER_KEY = "jobs"
# Action of the query with which the server ends a job on the nodes.
RELEASE_ACTION = "release"
# The variables with a job's share of GPU memory, which can change in a running process.
SHARE_VARIABLES = (MEMORY_SHARE_VARIABLE, ASSIGNED_GPU)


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
