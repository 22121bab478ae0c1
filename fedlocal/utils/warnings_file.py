"""Write and read the warnings in a run's folder."""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.formats import FORMAT
from fedlocal.utils.reading import read_json
from fedlocal.utils.run_layout import WARNINGS
from fedlocal.utils.run_warnings import LOG_CATEGORY, LOG_LOCK, WarningLog, get_warning_log
from fedlocal.utils.secret_files import OWNER_ONLY_MODE

UNREADABLE_MESSAGE = f"earlier warnings are unknown, because {WARNINGS} could not be read"


def store_warnings(folder: Path, is_private: bool, keeps_earlier: bool) -> None:
    """Write the current log to a folder, now and after each new warning, since a run may be killed.

    Args:
        folder: Folder of the run.
        is_private: Whether only the owner may read the file.
        keeps_earlier: Whether the warnings in the folder belong to this run.
    """
    collected = get_warning_log()
    earlier = read_warnings(folder) if keeps_earlier else {}
    with LOG_LOCK:
        if earlier:
            collected.prepend(earlier)
        collected.on_change = partial(
            _try_write_warnings, folder.absolute(), collected.messages, is_private
        )
        write_warnings(folder, collected.messages, is_private)


def _try_write_warnings(folder: Path, messages: Mapping[str, str], is_private: bool) -> None:
    # Code that warns expects no error. The run's next file reports a full disk.
    with suppress(OSError):
        write_warnings(folder, messages, is_private)


def write_warnings(folder: Path, messages: Mapping[str, str], is_private: bool) -> None:
    """Replace the warnings in a folder; a run without warnings has no file."""
    path = folder / WARNINGS
    if messages:
        general = {_omit_folder(text, folder): category for text, category in messages.items()}
        entries = [{"category": category, "message": text} for text, category in general.items()]
        content = json.dumps({"format": FORMAT, "warnings": entries}, indent=1)
        write_atomically(path, f"{content}\n", OWNER_ONLY_MODE if is_private else None)
    elif path.exists():
        path.unlink()


def _omit_folder(message: str, folder: Path) -> str:
    """Replace a message's leading run folder by "the run", so that sweep jobs share the text."""
    absolute = str(folder.absolute())
    for name in (absolute, absolute.removeprefix(os.getcwd() + os.sep)):
        if message.startswith((f"{name} ", f"{name}:")):
            return f"the run{message.removeprefix(name)}"
    return message


def read_warnings(folder: Path) -> dict[str, str]:
    """Return the category of each stored message. A damaged file is itself a warning."""
    if not (folder / WARNINGS).exists():
        return {}
    try:
        entries = read_json(folder / WARNINGS)["warnings"]
        return {str(entry["message"]): str(entry["category"]) for entry in entries}
    except (OSError, ValueError, KeyError, TypeError):
        return {UNREADABLE_MESSAGE: LOG_CATEGORY}


def append_warnings(folder: Path, messages: Mapping[str, str], is_private: bool) -> None:
    """Add messages to the warnings that another process has stored."""
    stored = WarningLog(read_warnings(folder))
    stored.on_change = partial(_try_write_warnings, folder, stored.messages, is_private)
    stored.extend({_omit_folder(text, folder): category for text, category in messages.items()})
