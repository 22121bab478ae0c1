"""Run a function in several processes on loopback, with the variables that srun gives its tasks.

The processes are forked from a server that has imported everything, so each starts at once.
"""

import os
import pickle
import socket
import sys
import traceback
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

IMPORTED = [
    *("tests.conftest", "fedlocal.cli.main", "fedlocal.cli.sweeps.processes", "matplotlib.figure"),
    *("tests.runtime.test_ranks", "tests.runtime.test_rank_commands"),
    *("tests.runtime.test_rank_exchanges", "torch._dynamo", "tests.support.user_loop"),
]


class Task(NamedTuple):
    """The return value, exit code and output of a process."""

    value: Any
    code: int | None
    output: str


def find_free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def srun_variables(rank: int, size: int) -> dict[str, str]:
    numbers = {"PROCID": rank, "LOCALID": rank, "NTASKS": size, "STEP_NUM_TASKS": size}
    names = {"JOB_ID": 4711, "STEP_ID": 0, "JOB_NODELIST": "node7", "STEP_NODELIST": "node7"}
    return {f"SLURM_{name}": str(value) for name, value in (numbers | names).items()}


def run_tasks(size: int, home: Path, function, *arguments, variables=srun_variables) -> list[Task]:
    """Call `function(*arguments)` in each task, in the working directory `home/hostRANK`."""
    context = get_context("forkserver")
    context.set_forkserver_preload(IMPORTED)
    shared = {"MASTER_PORT": str(find_free_port()), "GLOO_SOCKET_IFNAME": "lo"}
    stems, processes = [home / f"task{rank}" for rank in range(size)], []
    for rank, stem in enumerate(stems):
        (folder := home / f"host{rank}").mkdir(parents=True, exist_ok=True)
        stem.with_suffix(".pickle").write_bytes(pickle.dumps(None))
        given = folder, stem, shared | variables(rank, size), function, arguments
        processes.append(context.Process(target=_work, args=given, daemon=True))
        processes[-1].start()
    try:
        for process in processes:
            process.join(900)
    finally:
        for process in processes:
            process.kill()
    return [
        Task(
            pickle.loads(stem.with_suffix(".pickle").read_bytes()),
            process.exitcode,
            stem.with_suffix(".log").read_text(),
        )
        for stem, process in zip(stems, processes, strict=True)
    ]


def on_ranks(size: int, home: Path, function, *arguments) -> list[Any]:
    """See `run_tasks`; return the values, and fail unless all tasks succeed."""
    tasks = run_tasks(size, home, function, *arguments)
    assert [task.code for task in tasks] == [0] * size, "\n".join(task.output for task in tasks)
    return [task.value for task in tasks]


def _work(folder: Path, stem: Path, variables: dict[str, str], function, arguments) -> None:
    os.chdir(folder)
    os.environ.update(variables)
    with stem.with_suffix(".log").open("w") as log:
        for stream in (1, 2):
            os.dup2(log.fileno(), stream)
    try:
        stem.with_suffix(".pickle").write_bytes(pickle.dumps(function(*arguments)))
    except Exception:
        traceback.print_exc()
        sys.exit(1)
