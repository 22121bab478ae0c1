"""Find the rank of a process that torchrun, Slurm's srun or submitit has started.

torchrun's processes always belong to one run. The tasks of srun and submitit may as well be
independent runs, so they get torchrun's environment variables only with `runtime=distributed`.
"""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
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
