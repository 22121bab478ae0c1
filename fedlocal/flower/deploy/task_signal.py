"""A pipe through which a SuperNode wakes its launcher, which then needs no frequent polls."""

import os
import select
import time
from contextlib import suppress
from typing import IO

_CLOSED_SECONDS = 0.5


def signal_task(pipe: IO[bytes]) -> None:
    """Write to the launcher's input; a launcher that hangs or has ended does not block the node."""
    with suppress(OSError):
        os.set_blocking(pipe.fileno(), False)
        os.write(pipe.fileno(), b"\n")


def detach_standard_input() -> int:
    """Return a new descriptor of this process's input, and leave an empty input to its apps."""
    descriptor = os.dup(0)
    with open(os.devnull, "rb") as empty:
        os.dup2(empty.fileno(), 0)
    return descriptor


def wait_for_task_signal(descriptor: int, seconds: float) -> bool:
    """Sleep for `seconds`, or until the node signals a task; return whether it has."""
    if not select.select([descriptor], [], [], seconds)[0]:
        return False
    if not (signals := os.read(descriptor, 1024)):
        # A closed pipe is always readable.
        time.sleep(_CLOSED_SECONDS)
    return bool(signals)
