"""The states that a node keeps between messages, by client, so that a round touches its cohort's.

A reply may be lost. A node therefore keeps two states of each client: before and after its last
round. The next request says up to which round the server has counted the client; the work starts
from the matching state, which commits the last round or rolls it back.
"""

import json
import sqlite3
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from time import time
from typing import Any, Protocol, Self

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from fedlocal.flower.protocol.plain_records import bytes_to_array
from fedlocal.flower.protocol.records import CLIENT, NO_ROUND, StateKey
from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.reading import FileRefused, wrap_parse_errors
from fedlocal.utils.files.writing import write_atomically

MODEL = "model"
States = Mapping[StateKey, bytes]

# Names of the records with the states, and with the token of their run.
_STATES_RECORD = "states"
_RUN_RECORD = "states run"
# SQLite takes values of up to 1 GB.
_PART_BYTES = 1 << 28
_TABLE = """CREATE TABLE states (
    kind TEXT, id INTEGER, round INTEGER, part INTEGER, checksum INTEGER, data BLOB,
    PRIMARY KEY (kind, id, round, part))"""

# The archive's JSON member with the config records.
CONFIGS = "configs"
# The key in that JSON with the names of the array records.
ARRAYS = "arrays"
RETENTION_SECONDS = 30 * 24 * 3600


class HeldState(Protocol):
    """A client's state as tensors, which a worker may hold between messages."""

    @property
    def nbytes(self) -> int:
        """The size of its tensors."""
        ...

    def copy(self) -> Self:
        """Return the state in memory that it shares with no other client's."""
        ...

    def serialize(self) -> bytes:
        """Return the bytes that a store keeps."""
        ...


class NodeStore(Protocol):
    """The states of one run on one node. They are serialized, unless the store holds them."""

    def read(self, key: StateKey) -> bytes | None:
        """Return a state; None if the node does not have it."""
        ...

    def write(self, states: States, kept: Iterable[StateKey]) -> None:
        """Delete the other rounds of the clients and models in `kept`, then add `states`.

        A kill leaves either all of these changes or none.
        """
        ...

    def find_last_round(self) -> int:
        """Return the last round that has produced a client's state; `NO_ROUND` for none."""
        ...

    def find_held(self, key: StateKey) -> HeldState | None:
        """Return a client's state if it is held; otherwise `read` may have it."""
        return None

    def hold(self, key: StateKey, state: HeldState, kept_round: int | None) -> bool:
        """Hold a client's new state, and free its others but that of `kept_round`.

        Returns:
            Whether the state is held. If not, the caller must `write` it.
        """
        return False


class RecordStore(NodeStore):
    """States in the records of Flower's `Context`, which a restart of the SuperNode loses."""

    def __init__(self, records: RecordDict, run: str) -> None:
        """Use the states of the run with this token in `records`, which `write` changes."""
        self._records = records
        self._run = run
        is_same_run = records.config_records.get(_RUN_RECORD, {}).get("run") == run
        stored = records.array_records[_STATES_RECORD] if is_same_run else {}
        self._arrays = {_parse_key(name): array for name, array in stored.items()}

    def read(self, key: StateKey) -> bytes | None:
        return self._arrays[key].data if key in self._arrays else None

    def write(self, states: States, kept: Iterable[StateKey]) -> None:
        for key in _list_superseded(self._arrays, kept):
            del self._arrays[key]
        self._arrays |= {key: bytes_to_array(data) for key, data in states.items()}
        named = {" ".join(map(str, key)): array for key, array in self._arrays.items()}
        self._records[_STATES_RECORD] = ArrayRecord(named)
        self._records[_RUN_RECORD] = ConfigRecord({"run": self._run})

    def find_last_round(self) -> int:
        return max((key[2] for key in self._arrays if key[0] == CLIENT), default=NO_ROUND)


def _list_superseded(stored: Iterable[StateKey], kept: Iterable[StateKey]) -> list[StateKey]:
    """Return the stored keys that are not kept, although another round of their owner is."""
    kept = {*kept}
    owners = {key[:2] for key in kept}
    return [key for key in stored if key[:2] in owners and key not in kept]


def _parse_key(name: str) -> StateKey:
    kind, index, round_index = name.split()
    return kind, int(index), int(round_index)


class _FileStore(NodeStore):
    """States in an SQLite database, which survives a restart of the SuperNode."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database

    def read(self, key: StateKey) -> bytes | None:
        query = "SELECT checksum, data FROM states WHERE (kind, id, round) = (?,?,?) ORDER BY part"
        parts = self._database.execute(query, key).fetchall()
        if any(zlib.crc32(data) != checksum for checksum, data in parts):
            raise sqlite3.DatabaseError(f"the checksum of {key[0]} {key[1]} is wrong")
        return b"".join(data for _, data in parts) if parts else None

    def write(self, states: States, kept: Iterable[StateKey]) -> None:
        kept = [*kept]
        query = "SELECT DISTINCT kind, id, round FROM states WHERE kind = ? AND id = ?"
        with self._database as database:
            owners = dict.fromkeys(key[:2] for key in kept)
            stored = [key for owner in owners for key in database.execute(query, owner)]
            deleted = [*_list_superseded(stored, kept), *states]
            database.executemany("DELETE FROM states WHERE (kind, id, round) = (?,?,?)", deleted)
            database.executemany("INSERT INTO states VALUES (?,?,?,?,?,?)", _split_states(states))

    def find_last_round(self) -> int:
        query = "SELECT coalesce(max(round), ?) FROM states WHERE kind = ?"
        return self._database.execute(query, (NO_ROUND, CLIENT)).fetchone()[0]


def _split_states(states: States) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table; an empty state has one."""
    for key, data in states.items():
        for number, start in enumerate(range(0, len(data) or 1, _PART_BYTES)):
            part = data[start : start + _PART_BYTES]
            yield *key, number, zlib.crc32(part), part


@contextmanager
def open_file_store(
    folder: Path, run: str, read_first: Callable[[], States]
) -> Iterator[NodeStore]:
    """Open the states of the run with this token in a node's state folder.

    A new file begins with the states that `read_first` returns.

    Raises:
        DamagedState: The file is damaged.
    """
    path = folder / f"{run}.sqlite"
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        with closing(sqlite3.connect(path)) as database:
            # Some builds overwrite deleted states with zeros, which triples the writes.
            database.execute("PRAGMA secure_delete = OFF")
            store = _FileStore(database)
            # The file of a run that still asks this node does not expire.
            path.touch()
            if stored_format := database.execute("PRAGMA user_version").fetchone()[0]:
                upgrade("node_states", {"format": stored_format}, path)
            else:
                database.executescript(f"BEGIN; {_TABLE}; PRAGMA user_version = {FORMAT}")
                store.write(read_first(), ())
                _delete_expired_state_files(folder)
            yield store
    except sqlite3.DatabaseError as error:
        # Its subclasses report a full disk, or a wrong use.
        if type(error) is not sqlite3.DatabaseError:
            raise
        raise DamagedState(f"{path} cannot be read as the state of a node: {error}") from error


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
        _delete_expired_state_files(path.parent)
    write_atomically(path, lambda draft: np.savez(draft, **members))


def _delete_expired_state_files(folder: Path) -> None:
    """Delete the files in a node's state folder that were last modified over 30 days ago."""
    for file in (*folder.glob("*.npz"), *folder.glob("*.sqlite"), *folder.glob("*.sqlite-journal")):
        if time() - file.stat().st_mtime > RETENTION_SECONDS:
            file.unlink(missing_ok=True)


def load_records(path: Path) -> RecordDict:
    """Load a node's saved Flower records from an .npz file; they are empty if it does not exist.

    Raises:
        DamagedState: The file is damaged.
    """
    if not path.exists():
        return RecordDict()
    try:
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
    except FileRefused as error:
        raise DamagedState(str(error)) from error
    records = RecordDict({name: ConfigRecord(values) for name, values in configs.items()})
    records.update(arrays)
    return records
