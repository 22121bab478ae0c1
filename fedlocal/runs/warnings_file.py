"""Write and read the warnings in a run's folder.

Warnings are passed as a mapping from their text to the name of their category. With `owner_only`,
only the owner may read the file.
"""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.utils.files.run_layout import WARNINGS
from fedlocal.utils.files.writing import OWNER_ONLY_MODE, delete_file, write_atomically
from fedlocal.utils.run_warnings import LOG_CATEGORY, LOG_LOCK, WarningLog, get_warning_log

UNREADABLE_MESSAGE = f"earlier warnings are unknown, because {WARNINGS} could not be read"


def start_saving_warnings(folder: Path, owner_only: bool, keep_existing: bool) -> None:
    """Start saving the collected warnings to `warnings.json` in a run's folder.

    The file is written now and again after each new warning, because the run may be killed.

    With `keep_existing`, as in a resumed run, it keeps the warnings that it already holds.
    """
    collected = get_warning_log()
    earlier = read_warnings(folder) if keep_existing else {}
    with LOG_LOCK:
        if earlier:
            collected.prepend(earlier)
        collected.on_change = partial(
            _try_write_warnings, folder.absolute(), collected.messages, owner_only
        )
        write_warnings(folder, collected.messages, owner_only)


def _try_write_warnings(folder: Path, messages: Mapping[str, str], owner_only: bool) -> None:
    """Overwrite the folder's `warnings.json`, and silently ignore any OSError."""
    # Code that warns expects no error. The run's next file reports a full disk.
    with suppress(OSError):
        write_warnings(folder, messages, owner_only)


def write_warnings(folder: Path, messages: Mapping[str, str], owner_only: bool) -> None:
    """Overwrite the folder's `warnings.json`, or delete the file if `messages` is empty."""
    path = folder / WARNINGS
    if messages:
        general = {
            _replace_run_path_prefix(text, folder): category for text, category in messages.items()
        }
        entries = [{"category": category, "message": text} for text, category in general.items()]
        content = json.dumps({"format": FORMAT, "warnings": entries}, indent=1)
        write_atomically(path, f"{content}\n", OWNER_ONLY_MODE if owner_only else None)
    elif path.exists():
        delete_file(path)


def _replace_run_path_prefix(message: str, folder: Path) -> str:
    """Replace the path of the run's folder at the start of a warning with the words "the run".

    The same warning then has the same text in all jobs of a sweep.
    """
    absolute = str(folder.absolute())
    for name in (absolute, absolute.removeprefix(os.getcwd() + os.sep)):
        if message.startswith((f"{name} ", f"{name}:")):
            return f"the run{message.removeprefix(name)}"
    return message


def read_warnings(folder: Path) -> dict[str, str]:
    """Read a run folder's `warnings.json` as a mapping from warning text to category name.

    A missing file gives an empty mapping. An unreadable or malformed file gives a single warning,
    which says that the earlier warnings are unknown.
    """
    if not (folder / WARNINGS).exists():
        return {}
    try:
        entries = read_stored("warnings", folder / WARNINGS)["warnings"]
        return {str(entry["message"]): str(entry["category"]) for entry in entries}
    except OSError, ValueError, KeyError, TypeError:
        return {UNREADABLE_MESSAGE: LOG_CATEGORY}


def append_warnings(folder: Path, messages: Mapping[str, str], owner_only: bool) -> None:
    """Add warnings to the folder's `warnings.json`, which another process may have written.

    An OSError while writing the file is silently ignored.
    """
    stored = WarningLog(read_warnings(folder))
    stored.on_change = partial(_try_write_warnings, folder, stored.messages, owner_only)
    stored.extend(
        {_replace_run_path_prefix(text, folder): category for text, category in messages.items()}
    )
