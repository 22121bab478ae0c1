"""`runtime=flower`: run a job on Flower's simulation engine, with many clients per SuperNode."""

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal, Self

import torch
from flwr.app import UserConfig
from omegaconf import DictConfig

from fedlocal.builders.job import Job
from fedlocal.flower.engine.engine import (
    Engine,
    EngineEnded,
    EngineError,
    TooBusy,
    check_operating_system,
)
from fedlocal.flower.engine.gpus import assign_gpus, choose_num_nodes, estimate_gpu_memory
from fedlocal.flower.engine.shared import SharedEngine
from fedlocal.flower.host.signal_file import SignalFile
from fedlocal.flower.protocol.transport import WAITING_NOTICE
from fedlocal.flower.secure.maskable import check_site_count, check_supports_secure_aggregation
from fedlocal.flower.secure.masks import write_throwaway_keys
from fedlocal.jobs.kept_resources import close_kept_resources, find_kept_resource
from fedlocal.methods.simulation import AnySimulation, get_device
from fedlocal.report.runs import read_rows
from fedlocal.rounds.clock.arrivals import has_live_arrivals
from fedlocal.rounds.interfaces import Runtime
from fedlocal.rounds.metrics import Row
from fedlocal.runs.checkpoints.private_resume import count_rounds_in_metrics
from fedlocal.runs.results.run_result import NODE_DEVICES_PATTERN, describe_devices
from fedlocal.runs.warnings_file import append_warnings, read_warnings
from fedlocal.runtime import Vmapped
from fedlocal.settings.compose import is_inside_hydra_job
from fedlocal.settings.errors import ConfigError
from fedlocal.slots.link_checks import DRIFT_RATE_PREFIX
from fedlocal.tracking.tracker_group import ROUND
from fedlocal.utils.checks import RankError, check_integer
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.files.reading import read_modification_time
from fedlocal.utils.files.run_layout import CHECKPOINT, METRICS_CSV, NODE_STATES
from fedlocal.utils.machine.device import count_gpus
from fedlocal.utils.machine.interrupt import Interrupted
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.outputs import NOTICES
from fedlocal.utils.run_warnings import get_logger, get_warning_log
from fedlocal.utils.text import format_count

log = get_logger(__name__)

# First line of an EngineError whose ServerApp has explained its failure.
_EXPLAINED_FAILURE = re.compile(
    r"the Flower run has failed: (ConfigError|NodesMissing|Interrupted): (.*)"
)
# A line of `report_site_participation`.
_ATTENDANCE_LINE = re.compile(r"site \S+ sent \d+ of \d+ updates")
_PROBLEM_LINE = re.compile(r"\b(WARNING|ERROR)\b")
# Flower prints this warning even if the number of nodes is given, as it always is here.
_DEFAULT_NODES_WARNING = "default simulated SuperNodes changed"


@dataclass(frozen=True)
class FlowerEngine(Engine):
    """Runtime that runs a job on Flower's simulation engine (`runtime=flower`).

    A few SuperNodes with many clients each are faster than one SuperNode per client.

    Attributes:
        timeout_seconds: Time limit of a node's reply. None is no limit on the engine, and 600 in
            a deployment.
        patience_seconds: How long the run waits for nodes that it needs, at its start and in a
            round. Then it fails, and can be resumed.
        inner: Runtime that trains the clients within each node.
        min_nodes: Number of nodes with which a run starts or resumes, and whose answers a round
            needs. None needs all nodes; real arrivals in a deployment continue with one.
        secure_aggregation: Whether the nodes mask their updates, so that the server learns only
            their sum.
        arrivals: Order of an asynchronous method's updates: "simulated" follows the clock, and
            "real" applies each update when it arrives.
        reuse: Whether consecutive jobs of a sweep share a running engine.
        send_sums: Whether a node of the engine adds up its clients' uploads where one process
            would. False sends each upload, as a deployment does.
    """

    timeout_seconds: float | None = None
    patience_seconds: float = 600.0
    inner: Runtime = field(default_factory=Vmapped)
    min_nodes: int | None = None
    secure_aggregation: bool = False
    arrivals: Literal["simulated", "real"] = "simulated"
    reuse: bool = True
    send_sums: bool = True

    def __post_init__(self) -> None:
        """Raise ValueError if a setting is invalid, or if the command runs on Windows."""
        super().__post_init__()
        if self.min_nodes is not None:
            check_integer("min_nodes", self.min_nodes, 1)
        if self.timeout_seconds is not None and not self.timeout_seconds > 0:
            raise ValueError(f"timeout_seconds must be > 0 or null, got {self.timeout_seconds}")
        # Only the command starts the engine; a ServerApp and nodes just read these settings.
        if is_inside_hydra_job():
            check_operating_system()

    def fill_defaults(self, cfg: DictConfig, sim: AnySimulation) -> Self:
        """Return the engine with its number of nodes, and state a default number in `cfg`."""
        if self.supernodes is not None:
            return self
        count = choose_num_nodes(self, cfg.device, get_device(sim), len(sim.clients))
        cfg.runtime.supernodes = count
        return replace(self, supernodes=count)

    def plan_node_devices(self, sim: AnySimulation) -> list[torch.device]:
        """Return the device of each node, before the nodes have started."""
        server = get_device(sim)
        is_hidden = self.gpus == 0 and count_gpus(server)
        return [torch.device("cpu") if is_hidden else server] * self.num_nodes

    def run_job(
        self,
        job: Job,
        folder: Path,
        about: dict[str, Any],
        sweep: str | None,
        pending_signals: Sequence[int] = (),
    ) -> list[Row]:
        """Run the job on Flower and return its rows of metrics.

        Every process rebuilds the job from its settings. Consecutive jobs of a sweep share an
        engine, unless `runtime.reuse` is false. The arguments are those of
        `fedlocal.jobs.run.run_job`.

        Raises:
            ConfigError: The machine lacks Ray or the given GPUs, or is too busy for the engine to
                start, or the ServerApp refuses the run.
            RankError: A node or the engine has failed twice in one round.
            EngineError: The run failed; the message contains the end of its log.
            Interrupted: A signal arrived, and the run has stopped after its round.
        """
        if find_spec("ray") is None:
            raise ConfigError(
                "runtime=flower needs Ray, which is not installed; flwr[simulation] installs it"
                " only on Python 3.14, and runtime=vmapped runs without it"
            )
        if self.secure_aggregation:
            check_supports_secure_aggregation(job.strategy_simulation)
            check_site_count(job.strategy_simulation, self.num_nodes, self.min_nodes)
        check_nodes_for_real_arrivals(job.simulation, self.num_nodes)
        may_send_sums = self.send_sums and self.min_nodes is None and not self.secure_aggregation
        needs = estimate_gpu_memory(job.simulation, self.num_nodes, may_send_sums)
        device = get_device(job.simulation)
        engine = assign_gpus(self, about["config"]["device"], device, needs)
        config: UserConfig = {
            "overrides": shlex.join(about["overrides"]),
            "folder": str(folder.absolute()),
            "sweep": sweep or "",
            # Next to the server's state: both ends need it to resume after the engine was killed.
            "nodes": str(folder.absolute() / CHECKPOINT / NODE_STATES),
            "workers": engine.actors,
        }
        # The first output line of a single run has already listed these devices.
        planned = self.plan_node_devices(job.simulation)
        shown_devices = describe_devices(job.simulation, planned) if sweep is None else ""
        is_private = job.simulation.account is not None
        notice = "starting Flower's engine, which takes half a minute or more"
        on_start = partial(print, notice, flush=True)
        on_line = partial(_print_log_line_if_relevant, shown_devices)
        with (
            _open_engine(may_share=sweep is not None and self.reuse) as shared,
            TemporaryDirectory(dir=shared.scratch) as scratch,
            _collect_node_warnings(folder, Path(scratch), self.num_nodes, is_private) as outboxes,
            SignalFile(Path(scratch, "signal")).forward(pending_signals) as signal_path,
        ):
            config["signal"] = str(signal_path)
            config["fedlocal-warnings"] = outboxes
            if self.secure_aggregation:
                (keys := Path(scratch, "keys")).mkdir()
                write_throwaway_keys(keys, self.num_nodes)
                config["keys"] = str(keys)
            composed = about.get("composed", b"")
            attempt = partial(shared.run_job, config, composed, engine, device, on_start, on_line)
            _repeat_failed_attempts(attempt, folder, pending_signals)
        if pending_signals and sweep is not None:
            raise Interrupted("after its last round", folder, pending_signals[0])
        return read_rows(folder)


def _open_engine(may_share: bool) -> AbstractContextManager[SharedEngine]:
    """Return the engine that the command keeps for its jobs, or else one for this job alone."""
    if may_share and (kept := find_kept_resource(SharedEngine)) is not None:
        return nullcontext(kept)
    close_kept_resources()
    return closing(SharedEngine())


def _repeat_failed_attempts(
    attempt: Callable[[], None], folder: Path, pending_signals: Sequence[int]
) -> None:
    """Run a job, and continue it after the engine or a node fails, unless a round fails twice."""
    failed_rounds = set[int]()
    while True:
        try:
            return attempt()
        except TooBusy as error:
            raise ConfigError(str(error)) from error
        except EngineError as error:
            if isinstance(error, EngineEnded):
                cause = "the engine's processes have ended, as after a kill or a long pause"
            elif explained := _EXPLAINED_FAILURE.match(str(error)):
                kind, cause = explained.groups()
                if kind == "ConfigError":
                    raise ConfigError(cause) from error
                if kind == "Interrupted" and pending_signals:
                    raise Interrupted(cause, folder, pending_signals[0]) from error
            else:
                raise
            number = count_rounds_in_metrics(folder) + 1
            if pending_signals:
                # A scheduler's signal also reaches the engine's processes.
                raise Interrupted(f"in round {number}", folder, pending_signals[0]) from error
            if number in failed_rounds:
                raise RankError(
                    f"round {number} has failed twice: {cause}. Remove the cause, then"
                    f" continue with fedlocal {quote_argument(f'resume={folder}')}"
                ) from error
            failed_rounds.add(number)
            log.warning("round %d is repeated on a new engine: %s", number, cause)


@contextmanager
def _collect_node_warnings(
    folder: Path, parent: Path, num_nodes: int, is_private: bool
) -> Iterator[str]:
    """Collect the simulated nodes' warnings, and add them to the run's warnings file on exit.

    This yields the temporary folder `parent`, with a numbered subfolder in which each node writes
    its warnings. The warnings of this process are added too. Nothing is added if the run wrote no
    metrics, or if its `folder` is still in use.
    """
    before = read_modification_time(folder / METRICS_CSV)
    outboxes = [parent / str(node) for node in range(num_nodes)]
    for outbox in outboxes:
        outbox.mkdir()
    try:
        yield str(parent)
    finally:
        # The server leaves the folder unchanged if it holds a finished run, or another run.
        if read_modification_time(folder / METRICS_CSV) != before and not is_folder_locked(folder):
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
            f" the run has {format_count(num_nodes, 'node')}; give K={num_nodes}, or on Flower's"
            f" engine runtime.supernodes={len(sim.clients)}"
        )


def has_secure_aggregation(job: Job) -> bool:
    """Return whether a job uses secure aggregation."""
    return isinstance(job.engine, FlowerEngine) and job.engine.secure_aggregation


def _print_log_line_if_relevant(shown_devices: str, line: str) -> None:
    """Print a line of Flower's log only if it matters to the user.

    These are the lines about round progress, the drift rate, slow nodes, the number of updates per
    site, warnings and errors. A description of the nodes' devices is printed once, unless it equals
    `shown_devices`, the description that the user has already seen.
    """
    if _DEFAULT_NODES_WARNING in line:
        return
    if (
        line.startswith((ROUND, DRIFT_RATE_PREFIX, WAITING_NOTICE, "resuming after round"))
        or _ATTENDANCE_LINE.match(line)
        or _PROBLEM_LINE.search(line)
    ):
        print(line, flush=True)
        return
    devices = NODE_DEVICES_PATTERN.search(line)
    if devices and devices[0] != shown_devices and NOTICES.is_new(devices[0]):
        print(devices[0], flush=True)
