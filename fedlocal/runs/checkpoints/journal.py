"""The journal of a checkpoint: the metrics and ledger records of the rounds so far.

They grow with every round, so a checkpoint appends the new ones as one line of JSON, its *entry*.
The state's file is replaced afterward, and says how many bytes of which journal belong to it. A
kill in between therefore leaves the previous checkpoint whole.
"""

import json
import os
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fedlocal.rounds.ledger import RoundRecord, pack_records, unpack_records
from fedlocal.rounds.metrics import Row
from fedlocal.rounds.progress import Progress
from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.busy_files import delete_file
from fedlocal.utils.run_layout import JOURNAL_PREFIX

# The "history" of some rounds, and their "records" as `pack_records` makes them.
Entry = Mapping[str, Any]


class JournalEnd(NamedTuple):
    """The part of a journal that belongs to a checkpoint.

    Attributes:
        number: The number in the journal's name.
        length: The number of bytes from its start.
        checksum: Their CRC-32.
    """

    number: int
    length: int
    checksum: int


class Journal:
    """Writes the journal of consecutive checkpoints of one run.

    It begins a new file at its first checkpoint, and when the rows have gained or lost a column.
    """

    def __init__(self) -> None:
        self._end: JournalEnd | None = None
        self._num_rounds = 0
        self._columns = list[str]()

    def append_rounds(self, folder: Path, progress: Progress) -> JournalEnd:
        """Store the rounds that the journal lacks."""
        columns = [*progress.history[0]] if progress.history else []
        end = self._end
        if end is None or columns != self._columns or not _locate(folder, end.number).exists():
            number = max(_list_numbers(folder), default=0) + 1
            line = _encode_entry(progress, 0)
            write_atomically(_locate(folder, number), line)
            end = JournalEnd(number, len(line), zlib.crc32(line))
        else:
            line = _encode_entry(progress, self._num_rounds)
            with _locate(folder, end.number).open("rb+") as file:
                file.seek(end.length)
                file.write(line)
                file.flush()
                os.fsync(file.fileno())
            end = JournalEnd(end.number, end.length + len(line), zlib.crc32(line, end.checksum))
        self._end = end
        self._num_rounds = len(progress.history)
        self._columns = columns
        return end


def delete_other_journals(folder: Path, end: JournalEnd) -> None:
    """Delete all journals but the one that `end` names."""
    for number in {*_list_numbers(folder)} - {end.number}:
        delete_file(_locate(folder, number))


def read_entries(folder: Path, end: JournalEnd) -> list[Entry]:
    """Read a checkpoint's part of its journal; raise ValueError if that is missing or damaged."""
    path = _locate(folder, end.number)
    if not path.is_file():
        raise ValueError(f"its journal {path} is missing")
    text = path.read_bytes()[: end.length]
    if zlib.crc32(text) != end.checksum:
        raise ValueError(f"the checksum of its journal {path} is wrong")
    return [*map(json.loads, text.splitlines())]


def join_history(entries: Sequence[Entry]) -> list[Row]:
    """Return the rows of metrics of all entries."""
    return [row for entry in entries for row in entry["history"]]


def join_records(entries: Sequence[Entry]) -> list[RoundRecord]:
    """Return the ledger records of all entries."""
    records = list[RoundRecord]()
    for entry in entries:
        columns = {
            key: np.array(values, dtype=None if values else np.int64)
            for key, values in entry["records"].items()
        }
        records += unpack_records(columns, records[-1] if records else None)
    return records


def _encode_entry(progress: Progress, first: int) -> bytes:
    """Return the line with the rounds from the index `first` on."""
    columns = pack_records(progress.records[first:], progress.records[first - 1] if first else None)
    records = {key: column.tolist() for key, column in columns.items()}
    entry = {"history": progress.history[first:], "records": records}
    return json.dumps(entry, default=np.generic.item, separators=(",", ":")).encode() + b"\n"


def _locate(folder: Path, number: int) -> Path:
    return folder / f"{JOURNAL_PREFIX}{number}.jsonl"


def _list_numbers(folder: Path) -> list[int]:
    names = (path.stem.removeprefix(JOURNAL_PREFIX) for path in folder.glob(f"{JOURNAL_PREFIX}*"))
    return [int(name) for name in names if name.isdecimal()]
