"""Replace and delete files, which Windows refuses while another program has them open.

Virus scanners, indexers and synchronized folders open new files for moments.
"""

import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import sleep

from fedlocal.utils.systems import is_windows

# Seconds between the attempts.
PAUSES = (0.01, 0.05, 0.2, 0.5, 1.0, 1.0)


def replace_file(source: Path, target: Path) -> None:
    """Rename a file or folder, in place of any file `target`."""
    _retry_while_busy(partial(source.replace, target))


def delete_file(path: Path) -> None:
    """Delete a file, if it exists."""
    _retry_while_busy(partial(path.unlink, missing_ok=True))


def delete_folder(folder: Path) -> None:
    """Delete as much as possible of a folder, if it exists."""
    with suppress(OSError):
        _retry_while_busy(partial(shutil.rmtree, folder))
    shutil.rmtree(folder, ignore_errors=True)


def _retry_while_busy(operation: Callable[[], object]) -> None:
    for seconds in PAUSES if is_windows() else ():
        with suppress(PermissionError):
            operation()
            return
        sleep(seconds)
    operation()
