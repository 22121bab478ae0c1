"""Store a node's records in a file, so that they survive a restart of the SuperNode."""

import json
from pathlib import Path
from time import time
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.reading import FileRefused, wrap_parse_errors
from fedlocal.utils.files.writing import write_atomically

# The archive's JSON member with the config records.
CONFIGS = "configs"
# The key in that JSON with the names of the array records.
ARRAYS = "arrays"
RETENTION_SECONDS = 30 * 24 * 3600


class DamagedState(FileRefused):
    """Raised if the file in which a node keeps its state across restarts cannot be read."""


def save_records(records: RecordDict, path: Path) -> None:
    """Save a node's array and config records atomically as an .npz file, to survive a restart.

    Creating a new file also deletes the folder's state files that are over 30 days old.
    """
    members: dict[str, Any] = {
        f"{name}/{key}": array.numpy()
        for name, record in records.array_records.items()
        for key, array in record.items()
    }
    configs: dict[str, Any] = {name: dict(r) for name, r in records.config_records.items()}
    configs |= {ARRAYS: list(records.array_records), "format": FORMAT}
    members[CONFIGS] = np.array(json.dumps(configs))
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if not path.exists():
        delete_expired_state_files(path.parent)
    write_atomically(path, lambda draft: np.savez(draft, **members))


def delete_expired_state_files(folder: Path) -> None:
    """Delete the files in a node's state folder that were last modified over 30 days ago."""
    for file in (*folder.glob("*.npz"), *folder.glob("*.sqlite"), *folder.glob("*.sqlite-journal")):
        if time() - file.stat().st_mtime > RETENTION_SECONDS:
            file.unlink(missing_ok=True)


def load_records(path: Path) -> RecordDict:
    """Load a node's saved Flower records from an .npz file; they are empty if it does not exist.

    Raises:
        DamagedState: The file is damaged.
    """
    try:
        return _read_records(path) if path.exists() else RecordDict()
    except FileRefused as error:
        raise DamagedState(str(error)) from error


def _read_records(path: Path) -> RecordDict:
    """Parse a node's .npz state file into Flower records; raise FileRefused if it is invalid."""
    with (
        wrap_parse_errors(path, "the state of a node"),
        path.open("rb") as file,
        np.load(file) as archive,
    ):
        configs = upgrade("node", json.loads(str(archive[CONFIGS])), path)
        arrays: dict[str, ArrayRecord] = {name: ArrayRecord() for name in configs.pop(ARRAYS)}
        for member_name in set(archive.files) - {CONFIGS}:
            name, _, key = member_name.partition("/")
            arrays[name][key] = Array(archive[member_name])
    records = RecordDict()
    for name, values in configs.items():
        records[name] = ConfigRecord(values)
    for name, record in arrays.items():
        records[name] = record
    return records
