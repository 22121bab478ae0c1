"""The launcher, which replaces `flower-superexec` at a node with rules.

It forks a process for each task, so it never imports an app itself, and imports Flower only once.
The watchdog starts it, and each of the two exits when the other one has.

Usage: `python -P -m fedlocal.flower.deploy.allow.launcher NODE_FOLDER HOST:PORT PARENT_ID`.
"""

import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NoReturn

import numpy as np

from fedlocal.flower.deploy.allow.reply import reply_to
from fedlocal.flower.deploy.allow.runtime_api import RuntimeApi

_IDLE_SECONDS, _BUSY_SECONDS = 0.5, 0.1


def launch_tasks(node_folder: Path, address: str, parent: int) -> None:
    """Serve the node's tasks one after the other, for as long as the parent process lives."""
    api = RuntimeApi(address)
    while os.getppid() == parent:
        if (claim := api.acquire()) is None:
            time.sleep(_IDLE_SECONDS)
        elif child := os.fork():
            _wait(child, parent)
        else:
            _run_and_exit(partial(api.serve, claim, partial(reply_to, node_folder, claim.kind)))


def _wait(child: int, parent: int) -> None:
    while not os.waitpid(child, os.WNOHANG)[0]:
        if os.getppid() != parent:
            os.kill(child, signal.SIGKILL)
        time.sleep(_BUSY_SECONDS)


def _run_and_exit(task: Callable[[], None]) -> NoReturn:
    """Run a task in the forked process. If it crashes, the node itself replies with an error."""
    try:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        # Otherwise every task would inherit the same state, and an app would repeat its noise.
        np.random.seed()
        task()
        sys.stdout.flush()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


if __name__ == "__main__":
    launch_tasks(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
