"""Find the rank that a launcher gives a process, and defer the signals that stop it.

torchrun's processes always belong to one run. The tasks of srun and submitit may as well be
independent runs, so they get torchrun's environment variables only with `runtime=distributed`.
"""

import os
import re
import signal
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import NamedTuple
from zlib import crc32

RANK_VARIABLE = "RANK"
WORLD_SIZE_VARIABLE = "WORLD_SIZE"
MASTER_ADDRESS_VARIABLE = "MASTER_ADDR"
MASTER_PORT_VARIABLE = "MASTER_PORT"
# Name of the group of tasks, whose rank 0 serves the rendezvous in place of torchrun's agent.
TASK_GROUP_VARIABLE = "FEDLOCAL_TASKS"
LOOPBACK = "127.0.0.1"
# Below the ports that Linux gives to outgoing connections.
PORTS = range(20000, 32000)
# Slurm numbers the batch script and the shell of salloc as steps from here on.
SPECIAL_STEPS = 0xFFFFFFF0

INTERRUPT_SIGNALS = (signal.SIGINT, signal.SIGTERM)
# A program that started the job may listen to these, as submitit does: some time before the end it
# puts the job into Slurm's queue again. Windows has neither.
SCHEDULER_SIGNALS = [
    getattr(signal, name) for name in ("SIGUSR1", "SIGUSR2") if hasattr(signal, name)
]
# Seconds from such a signal to the end of the job, unless they are stated; as for submitit_local.
WARNING_SECONDS = 30.0


class SlurmTaskInfo(NamedTuple):
    """The tasks of one srun or submitit job, and this process's rank among them.

    Attributes:
        name: Identifies the group; equal in all of its tasks.
        rank: Index of this task in the group.
        size: Number of tasks.
        local_rank: Index of this task on its machine.
        host: Address of rank 0.
    """

    name: str
    rank: int
    size: int
    local_rank: int
    host: str


def get_rank() -> int:
    """Return this process's distributed rank (`RANK`, else 0); only rank 0 writes files."""
    return int(os.environ.get(RANK_VARIABLE, "0"))


def count_ranks() -> int:
    """Return the number of processes in a distributed run (`WORLD_SIZE`, else 1)."""
    return int(os.environ.get(WORLD_SIZE_VARIABLE, "1"))


def read_slurm_task_info() -> SlurmTaskInfo | None:
    """Read this process's rank and group size from the environment of Slurm's srun or submitit.

    The result is None if neither of them launched the process, as in a plain Slurm batch script, or
    if `RANK` is already set, as under torchrun.
    """
    env = os.environ
    if RANK_VARIABLE in env:
        return None
    if env.get("SUBMITIT_EXECUTOR") == "local" and "SUBMITIT_LOCAL_GLOBALID" in env:
        rank = int(env["SUBMITIT_LOCAL_GLOBALID"])
        size = int(env["SUBMITIT_LOCAL_NTASKS"])
        return SlurmTaskInfo(f"submitit {env['SUBMITIT_LOCAL_JOB_ID']}", rank, size, rank, LOOPBACK)
    # A batch script also has SLURM_PROCID and SLURM_NTASKS, although it is a single process.
    step = env.get("SLURM_STEP_ID", env.get("SLURM_STEPID", ""))
    if "SLURM_PROCID" not in env or not step.isdecimal() or int(step) >= SPECIAL_STEPS:
        return None
    nodes = env.get("SLURM_STEP_NODELIST", env.get("SLURM_JOB_NODELIST", ""))
    return SlurmTaskInfo(
        name=f"slurm {env.get('SLURM_JOB_ID')}.{step} {env.get('SLURM_RESTART_COUNT', 0)}",
        rank=int(env["SLURM_PROCID"]),
        size=int(env.get("SLURM_STEP_NUM_TASKS", env.get("SLURM_NTASKS", "1"))),
        local_rank=int(env.get("SLURM_LOCALID", "0")),
        host=_find_first_host(nodes) if re.search(r"[,\[]", nodes) else LOOPBACK,
    )


def export_torchrun_variables() -> None:
    """Set torchrun's environment variables in a process that Slurm's srun or submitit launched.

    `torch.distributed` needs them: `RANK`, `WORLD_SIZE`, `LOCAL_RANK` and, unless already set,
    `MASTER_ADDR` and `MASTER_PORT`. In any other process, nothing changes.
    """
    if (tasks := read_slurm_task_info()) is None:
        return
    ranks = {
        RANK_VARIABLE: tasks.rank,
        WORLD_SIZE_VARIABLE: tasks.size,
        "LOCAL_RANK": tasks.local_rank,
        TASK_GROUP_VARIABLE: tasks.name,
    }
    os.environ.update({name: str(value) for name, value in ranks.items()})
    os.environ.setdefault(MASTER_ADDRESS_VARIABLE, tasks.host)
    os.environ.setdefault(MASTER_PORT_VARIABLE, str(PORTS[crc32(tasks.name.encode()) % len(PORTS)]))


def _find_first_host(slurm_node_list: str) -> str:
    """Return the first host of a list in Slurm's notation.

    >>> [*map(_find_first_host, ["gpu[07-09,12],cpu3", "a,b", "r[1-2]n[3,5]"])]
    ['gpu07', 'a', 'r1n3']
    """
    return re.sub(r"\[(\w+)[^\]]*\]", r"\1", slurm_node_list).partition(",")[0]


@contextmanager
def set_variables(values: Mapping[str, str]) -> Iterator[None]:
    """Give environment variables these values within a block."""
    before = {name: os.environ[name] for name in values if name in os.environ}
    os.environ.update(values)
    try:
        yield
    finally:
        for name in values:
            os.environ.pop(name, None)
        os.environ.update(before)


class Interrupted(KeyboardInterrupt):
    """Raised when a signal stops a run between two rounds.

    Attributes:
        folder: Folder of the run; None if it has none.
        code: Exit code of the process, 128 plus the signal's number.
    """

    def __init__(self, message: str, folder: Path | None, number: int) -> None:
        super().__init__(message)
        self.folder = folder
        self.code = 128 + number


@contextmanager
def defer_signals(
    signals: Sequence[signal.Signals] = INTERRUPT_SIGNALS, warning_seconds: float = WARNING_SECONDS
) -> Iterator[list[int]]:
    """Record `signals` in the yielded list, so that the caller can finish its round first.

    A second one of `signals` raises KeyboardInterrupt immediately. SIGUSR1 and SIGUSR2, which job
    schedulers send `warning_seconds` before they end a job, are also deferred if they have a
    handler. They reach it when the context ends, or after half of that time; the round is then
    abandoned with KeyboardInterrupt.

    Threads other than the main one receive no signals, so nothing is deferred there.
    """
    received: list[int] = []
    timers = dict[int, threading.Timer]()
    expired = set[int]()

    def record_signal(number: int, frame: FrameType | None) -> None:
        if number in expired:
            del timers[number]
            expired.remove(number)
            scheduler_handlers[number](number, frame)
            raise KeyboardInterrupt
        received.append(number)
        if sum(each in signals for each in received) > 1:
            raise KeyboardInterrupt
        if number in scheduler_handlers and number not in timers:
            timers[number] = threading.Timer(warning_seconds / 2, repeat_signal, [number])
            timers[number].start()
        print(
            "fedlocal: stopping after this round; interrupt again to stop immediately",
            file=sys.stderr,
        )

    def repeat_signal(number: int) -> None:
        expired.add(number)
        signal.pthread_kill(main_thread, number)

    if threading.current_thread() is not threading.main_thread():
        yield received
        return
    main_thread = threading.get_ident()
    scheduler_handlers = {
        int(number): handler
        for number in SCHEDULER_SIGNALS
        if callable(handler := signal.getsignal(number))
    }
    previous_handlers = {
        number: signal.signal(number, record_signal) for number in (*signals, *scheduler_handlers)
    }
    try:
        yield received
    finally:
        for timer in [*timers.values()]:
            timer.cancel()
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
        for number in timers.keys() - expired:
            signal.raise_signal(number)
