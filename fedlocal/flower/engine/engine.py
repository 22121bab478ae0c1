"""Flower's simulation engine for one run: SuperLink, SuperExec, Ray and `flwr run`.

Every run has its own home (`$FLWR_HOME`, Ray's folder and sockets), port and process group, which
are removed when it ends.
"""

import os
import re
import secrets
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import STDOUT, Popen
from threading import Thread
from typing import BinaryIO

import psutil
import tomli_w

from fedlocal.flower.host.app_bundle import END_MARKER_VARIABLE, OUTPUT_VARIABLE, PAUSED
from fedlocal.flower.host.isolation import build_isolated_env, create_flower_home, find_free_port
from fedlocal.flower.host.process_groups import open_subprocess_group

# Number of lines of a failed run's log in its error.
LOG_TAIL_LINES = 40

# Default number of nodes where no GPUs decide it.
NODES_WITHOUT_GPU = 2
# Flower serves each actor from a thread of a default `ThreadPoolExecutor`; further actors idle.
MAX_ACTORS = 32

# Attempts to find a free port.
PORT_ATTEMPTS = 3

# Error text of a SuperLink whose port is taken.
PORT_TAKEN_TEXT = "address already in use"
# Timeout and poll interval while the SuperLink starts, in seconds.
START_TIMEOUT_SECONDS = 120.0
POLL_SECONDS = 0.05

# The ServerApp's grid is in memory, so polls for replies cost little; see `transport.py`.
FAST_POLLS_ENV = {"FEDLOCAL_POLL_SECONDS": "0.01", "FEDLOCAL_MAX_POLL_SECONDS": "0.03"}

# Error text of Ray when its start takes more than 30 seconds, which no setting changes.
RAY_TIMEOUT_TEXT = "The current node timed out during startup"

# Outcome of a run whose ServerApp has reported none.
_ENDED = "failed: its processes have ended before the ServerApp did"

ANSI_COLOR = re.compile(r"\x1b\[[0-9;]*m")


class EngineError(RuntimeError):
    """Failure of a run on Flower's engine; the message holds the reason and the end of its log."""


class TooBusy(EngineError):
    """Raised if Ray does not start in time, probably because the machine is overloaded.

    Unlike other engine errors, it has a one-line message without the log.
    """


class EngineEnded(EngineError):
    """Raised if the engine's processes end under the ServerApp, as after a kill or a long pause."""


class _PortTaken(EngineError):
    """Raised if another program took the port chosen for the SuperLink before that could start."""


@dataclass(frozen=True)
class Engine:
    """Settings of the simulated SuperNodes, which Ray actors run in separate processes.

    Attributes:
        supernodes: Number of nodes. Each node has a partition-id, and any actor may serve any node.
            None selects a number that suits the device of fedlocal's job, and two for other apps.
        cpus: CPU cores that Ray reserves per actor, which determines the number of actors.
        gpus: GPUs that Ray reserves per actor. With 0.25 four actors share one GPU, and with 0 the
            actors see no GPU. None selects a share that suits the device of fedlocal's job, and 0
            for other apps.
    """

    supernodes: int | None = NODES_WITHOUT_GPU
    cpus: int = 1
    gpus: float | None = None

    def __post_init__(self) -> None:
        """Raise ValueError for an engine without nodes, or nodes without a core."""
        if self.supernodes is not None and self.supernodes < 1:
            raise ValueError(f"supernodes must be >= 1, got {self.supernodes}")
        if self.cpus < 1 or self.cpus != int(self.cpus):
            raise ValueError(f"cpus must be a whole number >= 1, got {self.cpus}")
        if self.gpus is not None and not self.gpus >= 0:
            raise ValueError(
                f"gpus must be >= 0, got {self.gpus}; 0.5 lets two nodes share one GPU"
            )

    @property
    def num_nodes(self) -> int:
        """The number of nodes that the engine starts."""
        return self.supernodes or NODES_WITHOUT_GPU

    def federation_config(self) -> str:
        """Return the value of `flwr run --federation-config`."""
        return _format_federation_config(self, choose_num_ray_actors(self))


@dataclass(frozen=True)
class PlacedEngine(Engine):
    """Settings of Flower's simulation engine after its Ray actors were assigned to the GPUs.

    Attributes:
        actors: Number of actors.
        num_gpus: Number of GPUs that Ray distributes; 0 lets it count them.
        environment: Further environment variables of the server and the actors.
    """

    actors: int = 1
    num_gpus: int = 0
    environment: Mapping[str, str] = field(default_factory=dict)

    def federation_config(self) -> str:
        """Return the value of `flwr run --federation-config`, including the number of GPUs."""
        gpu_option = f" init-args-num-gpus={self.num_gpus}" if self.num_gpus else ""
        return _format_federation_config(self, self.actors) + gpu_option


def choose_num_ray_actors(engine: Engine) -> int:
    """Return how many Ray actors can work at once, from 1 to the number of nodes."""
    return max(1, min(engine.num_nodes, MAX_ACTORS, _count_usable_cores() // int(engine.cpus)))


def _format_federation_config(engine: Engine, num_actors: int) -> str:
    """Return the `flwr run --federation-config` value for these nodes and this many Ray actors."""
    # Ray fills all cores with actors, so it is given only those that the actors need.
    cpus = int(engine.cpus)
    return (
        f"num-supernodes={engine.num_nodes} client-resources-num-cpus={cpus}"
        f" client-resources-num-gpus={float(engine.gpus or 0)}"
        f" init-args-num-cpus={num_actors * cpus}"
    )


def check_operating_system() -> None:
    """Raise ValueError on Windows, which lacks the process groups that end the engine."""
    if not hasattr(os, "fork"):
        raise ValueError(
            "Flower's engine needs Linux or macOS; on Windows run it in WSL 2, or use"
            " runtime=vmapped, which runs the same job in one process"
        )


def run_app(app: Path, engine: Engine = Engine(), on_line: Callable[[str], None] = print) -> None:
    """Run a Flower app to completion on Flower's local simulation engine.

    The app's processes inherit the caller's working directory, environment and `sys.path`. None of
    them is left afterwards, even if the caller raises an exception or is killed.

    Args:
        app: Folder written by `write_app`.
        engine: The simulated nodes.
        on_line: Called with every line that Flower and the app print, up to a second later.

    Raises:
        EngineError: The engine did not start, or the ServerApp raised.
        TooBusy: Ray has not started in time, twice.
        ValueError: The system is Windows.
    """
    for _ in run_app_in_stages(app, engine, on_line):
        pass


def run_app_in_stages(app: Path, engine: Engine, on_line: Callable[[str], None]) -> Generator[None]:
    """Run a Flower app as `run_app` does, and yield whenever it calls `announce_pause`.

    The engine starts at the first step. Closing the generator ends all of its processes.
    """
    check_operating_system()
    try:
        yield from _run_on_free_port(app, engine, on_line)
    except TooBusy:
        on_line("WARNING: Ray has not started in 30 seconds; one more try")
        yield from _run_on_free_port(app, engine, on_line)


def _run_on_free_port(app: Path, engine: Engine, on_line: Callable[[str], None]) -> Generator[None]:
    """Run a Flower app on a local SuperLink; retry if another program takes the chosen port."""
    for _ in range(PORT_ATTEMPTS):
        try:
            yield from _run_app_once(app, engine, on_line)
            return
        except _PortTaken:
            continue
    raise EngineError(
        f"{PORT_ATTEMPTS} ports in a row were taken just after they had been found free"
    )


def _run_app_once(app: Path, engine: Engine, on_line: Callable[[str], None]) -> Generator[None]:
    """Run the app once, on Flower's services in a temporary folder; kill them at the end."""
    home = create_flower_home()
    port = find_free_port()
    mark = secrets.token_hex(8)
    pipe = home / "output"
    env = build_isolated_env(home) | FAST_POLLS_ENV
    env |= {END_MARKER_VARIABLE: mark, OUTPUT_VARIABLE: str(pipe)}
    if isinstance(engine, PlacedEngine):
        env |= engine.environment
    connection = {"address": f"127.0.0.1:{port}", "insecure": True}
    with (
        open_subprocess_group(home) as start,
        open(home / "engine.log", "w", encoding="utf-8") as log,
    ):
        settings = tomli_w.dumps({"superlink": {"own": connection}})
        (home / "config.toml").write_text(settings, encoding="utf-8")
        options = {"stdout": log, "stderr": STDOUT, "env": env}
        link = start(_build_superlink_command(port), **options)
        _await_superlink(link, port, home / "engine.log")
        start(_build_superexec_command(port), **options)
        os.mkfifo(pipe)
        # For reading and writing, so that opening waits for no writer.
        with open(os.open(pipe, os.O_RDWR), encoding="utf-8", errors="replace") as output:
            run = start(_build_flwr_run_command(app, engine), **options | {"stdout": output})
            writer = open(pipe, "wb", buffering=0)
            Thread(target=_report_exit, args=(run, writer, mark), daemon=True).start()
            yield from _follow_run_output(output, mark, on_line)


def _report_exit(run: Popen[str], pipe: BinaryIO, end_marker: str) -> None:
    """End the run's output when `flwr run` exits, which the ServerApp's process may outlive."""
    with pipe, suppress(BrokenPipeError):
        run.wait()
        pipe.write(f"{end_marker} {_ENDED}\n".encode())


def _build_superlink_command(port: int) -> list[str]:
    """Return the command for a SuperLink in simulation mode on this loopback port, without TLS."""
    address_options = ["--host", "127.0.0.1", "--port", str(port), "--insecure"]
    # The SuperLink's own SuperExec would leave the process group.
    return ["flower-superlink", "--simulation", *address_options, "--isolation", "process"]


def _build_superexec_command(port: int) -> list[str]:
    """Return the command for Flower's app launcher (SuperExec), given the SuperLink's port."""
    return ["flower-superexec", "--insecure", "--runtime-api-address", f"127.0.0.1:{port}"]


def _build_flwr_run_command(app: Path, engine: Engine) -> list[str]:
    """Return the `flwr run` command that submits the app for simulation and streams its log."""
    nodes = ["--federation-config", engine.federation_config()]
    return ["flwr", "run", str(app.resolve()), "own", "--stream", *nodes]


def _count_usable_cores() -> int:
    """Return the number of cores in this process's CPU affinity, or all cores if it is unknown."""
    usable = getattr(os, "sched_getaffinity", None)
    return len(usable(0)) if usable else os.cpu_count() or 1


def _await_superlink(superlink_process: Popen[str], port: int, log: Path) -> None:
    """Wait until the SuperLink process `superlink_process` listens on the port.

    Raises:
        _PortTaken: Another program has taken the port.
        EngineError: The process exited or timed out; the message quotes the end of the `log` file.
    """
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while not _is_listening(superlink_process, port):
        if superlink_process.poll() is not None or time.monotonic() > deadline:
            text = log.read_text(encoding="utf-8", errors="replace")
            kind = _PortTaken if PORT_TAKEN_TEXT in text else EngineError
            tail = text.splitlines()[-LOG_TAIL_LINES:]
            raise kind("\n".join(["flower-superlink has not started:", *tail]))
        time.sleep(POLL_SECONDS)


def _is_listening(program: Popen[str], port: int) -> bool:
    """Return whether this particular process listens on the TCP port; False if it has exited."""
    try:
        connections = psutil.Process(program.pid).net_connections("tcp")
    except psutil.Error:
        # It has ended.
        return False
    return any(one.status == psutil.CONN_LISTEN and one.laddr[1] == port for one in connections)


def _follow_run_output(
    lines: Iterable[str], end_marker: str, on_line: Callable[[str], None]
) -> Generator[None]:
    """Pass each output line of `flwr run` to `on_line`, until the ServerApp reports its end.

    The ServerApp does so by printing the unique string `end_marker`, followed by its outcome.
    If `PAUSED` follows instead, the generator yields.

    Raises:
        TooBusy: The output says that Ray did not start in time.
        EngineError: The outcome is not "completed"; `EngineEnded` if there is none.
    """
    tail: deque[str] = deque(maxlen=LOG_TAIL_LINES)
    outcome = _ENDED
    for line in lines:
        plain = ANSI_COLOR.sub("", line.rstrip("\n"))
        text, marked, after_marker = plain.partition(f"{end_marker} ")
        if RAY_TIMEOUT_TEXT in text:
            raise TooBusy(
                "Ray, on which Flower's engine runs, has not started in 30 seconds, twice; the"
                " machine may be busy: try again later, or use runtime=vmapped"
            )
        if text or not marked:
            tail.append(text)
            on_line(text)
        if after_marker == PAUSED:
            tail.clear()
            yield
        elif marked:
            outcome = after_marker
            break
    if outcome != "completed":
        kind = EngineEnded if outcome == _ENDED else EngineError
        raise kind("\n".join([f"the Flower run has {outcome}", *tail]))
