"""Store a node's records in a file, so that they survive a restart of the SuperNode."""

import json
from pathlib import Path
from time import time
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.formats import FORMAT, check_format
from fedlocal.utils.reading import FileRefused, explain_parse_errors

# The archive's JSON member with the config records.
CONFIGS = "configs"
# Two extra keys in that JSON: the names of the array records, and the format version.
ARRAYS = "arrays"
FORMAT_KEY = "format"
RETENTION_SECONDS = 30 * 24 * 3600


class DamagedState(FileRefused):
    """The file with a node's records cannot be read."""


def save_records(records: RecordDict, path: Path) -> None:
    """Save records as an .npz file, atomically: a crash leaves the complete old or new file."""
    members: dict[str, Any] = {
        f"{name}/{key}": array.numpy()
        for name, record in records.array_records.items()
        for key, array in record.items()
    }
    configs: dict[str, Any] = {name: dict(r) for name, r in records.config_records.items()}
    configs |= {ARRAYS: list(records.array_records), FORMAT_KEY: FORMAT}
    members[CONFIGS] = np.array(json.dumps(configs))
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if not path.exists():
        _remove_old_records(path.parent)
    write_atomically(path, lambda draft: np.savez(draft, **members))


def _remove_old_records(folder: Path) -> None:
    """Remove the records of runs that have been inactive for a month."""
    for file in folder.glob("*.npz"):
        if time() - file.stat().st_mtime > RETENTION_SECONDS:
            file.unlink(missing_ok=True)


def load_records(path: Path) -> RecordDict:
    """Load records saved by `save_records`; no records if there is no file.

    Raises:
        DamagedState: The file is damaged.
    """
    try:
        return _read_records(path) if path.exists() else RecordDict()
    except FileRefused as error:
        raise DamagedState(str(error)) from error


def _read_records(path: Path) -> RecordDict:
    with (
        explain_parse_errors(path, "the state of a node"),
        path.open("rb") as file,
        np.load(file) as archive,
    ):
        configs = json.loads(str(archive[CONFIGS]))
        check_format(path, configs.pop(FORMAT_KEY, 0))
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
