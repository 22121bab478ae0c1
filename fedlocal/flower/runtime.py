"""`runtime=flower`: run a job on Flower's simulation engine, with many clients per SuperNode."""

import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import torch
from flwr.app import UserConfig

from fedlocal.config.compose import is_inside_hydra_job
from fedlocal.config.errors import ConfigError
from fedlocal.config.job import Job
from fedlocal.flower.app_bundle import CLIENT_APP, SERVER_APP, write_app
from fedlocal.flower.engine import Engine, EngineError, TooBusy, check_operating_system, run_app
from fedlocal.flower.gpu_needs import estimate_gpu_memory
from fedlocal.flower.gpu_shares import assign_gpus
from fedlocal.flower.secure.maskable import check_site_count, check_supports_secure_aggregation
from fedlocal.flower.secure.site_keys import write_throwaway_keys
from fedlocal.flower.shared.engine import SharedEngine
from fedlocal.jobs.kept_resources import close_kept_resources, find_kept_resource
from fedlocal.methods.simulation import AnySimulation, MethodSimulation, get_device
from fedlocal.report.runs import read_rows
from fedlocal.rounds.clock.arrivals import has_live_arrivals
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.runtime_interface import Runtime
from fedlocal.runs.results.devices import NODE_DEVICES_PATTERN, describe_devices
from fedlocal.runs.warnings_file import append_warnings, read_warnings
from fedlocal.runtime import Vmapped
from fedlocal.slots.stability_notes import DRIFT_RATE_PREFIX
from fedlocal.tracking.stdout import ROUND
from fedlocal.utils.checks import check_integer
from fedlocal.utils.device import count_gpus
from fedlocal.utils.folder_lock import is_folder_locked
from fedlocal.utils.outputs import NOTICES
from fedlocal.utils.plurals import format_count
from fedlocal.utils.reading import read_modification_time
from fedlocal.utils.run_layout import CHECKPOINT, METRICS_CSV, NODE_STATES
from fedlocal.utils.run_warnings import get_warning_log

# First line of an EngineError whose ServerApp has explained its failure.
_EXPLAINED_FAILURE = re.compile(r"the Flower run has failed: (?:ConfigError|NodesMissing): (.*)")
# A line of `report_site_participation`.
_ATTENDANCE_LINE = re.compile(r"site \S+ sent \d+ of \d+ updates")
# Flower prints this warning even if the number of nodes is given, as it always is here.
_DEFAULT_NODES_WARNING = "default simulated SuperNodes changed"


@dataclass(frozen=True)
class FlowerEngine(Engine):
    """Runtime that runs a job on Flower's simulation engine (`runtime=flower`).

    A few SuperNodes with many clients each are faster than one SuperNode per client.

    Attributes:
        timeout_seconds: A node that does not reply within this time drops out of the round.
        patience_seconds: How long the run waits for nodes that it needs, at its start and in a
            round. Then it fails, and can be resumed.
        inner: Runtime that trains the clients within each node.
        min_nodes: Number of nodes with which a run starts or resumes, and whose answers a round
            needs. None starts a new run with all nodes and continues with one, unless the method
            needs every client.
        secure_aggregation: Whether the nodes mask their updates, so that the server learns only
            their sum.
        arrivals: Order of an asynchronous method's updates: "simulated" follows the clock, and
            "real" applies each update when it arrives.
        reuse: Whether consecutive jobs of a sweep share a running engine.
    """

    timeout_seconds: float = 600.0
    patience_seconds: float = 600.0
    inner: Runtime = field(default_factory=Vmapped)
    min_nodes: int | None = None
    secure_aggregation: bool = False
    arrivals: Literal["simulated", "real"] = "simulated"
    reuse: bool = True

    def __post_init__(self) -> None:
        """Raise ValueError if a setting is invalid, or if the command runs on Windows."""
        super().__post_init__()
        if self.min_nodes is not None:
            check_integer("min_nodes", self.min_nodes, 1)
        # Only the command starts the engine; a ServerApp and nodes just read these settings.
        if is_inside_hydra_job():
            check_operating_system()

    def plan_node_devices(self, sim: AnySimulation) -> list[torch.device]:
        """Return the device of each node, before the nodes have started."""
        server = get_device(sim)
        is_hidden = self.gpus == 0 and count_gpus(server)
        return [torch.device("cpu") if is_hidden else server] * self.supernodes

    def run_job(
        self, job: Job, folder: Path, about: dict[str, Any], sweep: str | None
    ) -> list[Row]:
        """Run the job on Flower and return its rows of metrics.

        Every process rebuilds the job from its overrides. Consecutive jobs of a sweep share an
        engine, unless `runtime.reuse` is false. The arguments are those of
        `fedlocal.jobs.run.run_job`.

        Raises:
            ConfigError: The machine lacks Ray or the given GPUs, or is too busy for the engine to
                start, or the run cannot use secure aggregation, or a method's hook fails on a node.
            EngineError: The run failed; the message contains the end of its log.
        """
        if find_spec("ray") is None:
            raise ConfigError(
                "runtime=flower needs Ray, which is not installed; flwr[simulation] installs it"
                " only on Python 3.11 to 3.14, and runtime=vmapped runs without it"
            )
        if self.secure_aggregation:
            check_supports_secure_aggregation(job.strategy_simulation)
            check_site_count(job.strategy_simulation, self.supernodes, self.min_nodes)
        check_nodes_for_real_arrivals(job.simulation, self.supernodes)
        needs = estimate_gpu_memory(job.simulation, self.supernodes)
        device = get_device(job.simulation)
        engine = assign_gpus(self, about["config"]["device"], device, needs)
        config: UserConfig = {
            "overrides": shlex.join(about["overrides"]),
            "folder": str(folder.absolute()),
            "sweep": sweep or "",
            # Next to the server's state: both ends need it to resume after the engine was killed.
            "nodes": str(folder.absolute() / CHECKPOINT / NODE_STATES),
        }
        # The first output line of a single run has already listed these devices.
        planned = self.plan_node_devices(job.simulation)
        shown_devices = describe_devices(job.simulation, planned) if sweep is None else ""
        is_private = job.simulation.account is not None
        on_line = partial(_print_log_line_if_relevant, shown_devices)
        may_share = sweep is not None and self.reuse
        shared = find_kept_resource(SharedEngine) if may_share else None
        with (
            TemporaryDirectory() as keys,
            _collect_node_warnings(folder, self.supernodes, is_private) as outboxes,
        ):
            config["fedlocal-warnings"] = outboxes
            if self.secure_aggregation:
                write_throwaway_keys(Path(keys), self.supernodes)
                config["keys"] = keys
            try:
                if shared is None:
                    _run_on_own_engine(config, engine, on_line)
                else:
                    shared.run_job(config, engine, device, _announce_start, on_line)
            except TooBusy as error:
                raise ConfigError(str(error)) from error
            except EngineError as error:
                # The server's traceback would only hide the line about the user's hook.
                explanation = _EXPLAINED_FAILURE.match(str(error))
                if explanation and isinstance(job.simulation, MethodSimulation):
                    raise ConfigError(explanation[1]) from error
                raise
        return read_rows(folder)


def _run_on_own_engine(config: UserConfig, engine: Engine, on_line: Callable[[str], None]) -> None:
    """Start an engine for the job with this run config, and end the engine after the job."""
    close_kept_resources()
    _announce_start()
    with TemporaryDirectory() as folder:
        app = write_app(Path(folder), "fedlocal", SERVER_APP, CLIENT_APP, config)
        run_app(app, engine, on_line)


def _announce_start() -> None:
    """Explain the wait before the first round."""
    print("starting Flower's engine, which takes half a minute or more", flush=True)


@contextmanager
def _collect_node_warnings(folder: Path, num_nodes: int, is_private: bool) -> Iterator[str]:
    """Collect the simulated nodes' warnings, and add them to the run's warnings file on exit.

    The warnings of this process are added too. Nothing is added if the run wrote no metrics, or if
    its folder is still in use.

    Args:
        folder: The run's output folder.
        num_nodes: The number of nodes.
        is_private: Whether the run uses differential privacy.

    Yields:
        A temporary folder with a numbered subfolder in which each node writes its warnings.
    """
    before = read_modification_time(folder / METRICS_CSV)
    with TemporaryDirectory() as parent:
        outboxes = [Path(parent, str(node)) for node in range(num_nodes)]
        for outbox in outboxes:
            outbox.mkdir()
        try:
            yield parent
        finally:
            # The server leaves the folder unchanged if it holds a finished run, or another run.
            if read_modification_time(folder / METRICS_CSV) != before and not is_folder_locked(
                folder
            ):
                for messages in (get_warning_log().messages, *map(read_warnings, outboxes)):
                    append_warnings(folder, messages, is_private)


def check_nodes_for_real_arrivals(sim: AnySimulation, num_nodes: int) -> None:
    """Raise ConfigError if `runtime.arrivals=real` is set without exactly one client per node.

    With that setting, an asynchronous server applies updates in the order in which they actually
    arrive, instead of a simulated order.
    """
    if has_live_arrivals(sim.clock) and len(sim.clients) != num_nodes:
        raise ConfigError(
            f"runtime.arrivals=real needs one client on each node, but K={len(sim.clients)} and"
            f" the run has {format_count(num_nodes, 'node')}; give K={num_nodes}"
        )


def has_secure_aggregation(job: Job) -> bool:
    """Return whether a job uses secure aggregation."""
    return isinstance(job.engine, FlowerEngine) and job.engine.secure_aggregation


def _print_log_line_if_relevant(shown_devices: str, line: str) -> None:
    """Print a line of Flower's log only if it matters to the user.

    These are the lines about round progress, the drift rate, the number of updates per site,
    warnings and errors. A description of the nodes' devices is printed once, unless it equals
    `shown_devices`, the description that the user has already seen.
    """
    if _DEFAULT_NODES_WARNING in line:
        return
    if (
        line.startswith((ROUND, DRIFT_RATE_PREFIX))
        or _ATTENDANCE_LINE.match(line)
        or "WARNING" in line
        or "ERROR" in line
    ):
        print(line, flush=True)
        return
    devices = NODE_DEVICES_PATTERN.search(line)
    if devices and devices[0] != shown_devices and NOTICES.is_new(devices[0]):
        print(devices[0], flush=True)
