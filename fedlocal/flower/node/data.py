"""Detect on a node that its local data have changed during a run.

The node keeps the digests of the data that it has used in a run. Only the position of the present
digest in that list, the data version, is sent to the server. Repaired data take the place of the
run's first data in the list; see `fedlocal.flower.node.data`.

Track which streamed files a site has used in its replies; unused files may be replaced.

The digest of streamed data covers a stamp of each example: the size of its file, and its entry in
`Stream.row_digests`, if any. A repair changes only the stamps of unused examples.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from os.path import basename, getsize
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from torch import Tensor

from fedlocal.data.lazy.examples import LazyDataset, find_example_file
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.stream import Stream
from fedlocal.data.lazy.structures import hash_nested_values
from fedlocal.data.loaders.vision.image_stream import ImageFiles
from fedlocal.flower.node.store import load_records, save_records
from fedlocal.flower.protocol.handshake import DATA, describe_data_change
from fedlocal.methods.simulation import AnySimulation
from fedlocal.runs.checkpoints.fingerprint import digest_array_contents
from fedlocal.utils.arrays import IntArray

# Name of the node's record with the stamps of the used files, keyed by `UsedFileTracker.digest`.
_STAMPS = "file stamps"

# Stands for the stamp of an example that has entered no reply.
UNUSED = -1


class DataHistory:
    """Detects changes of a node's local data during a run, by storing a hash of each version.

    The server learns only the version number, which is the position of the hash in this history.
    """

    def __init__(
        self,
        run: str,
        state_folder: str,
        stored_records: RecordDict,
        file_tracker: UsedFileTracker | None,
    ) -> None:
        """Load the history.

        Args:
            run: The run's unique id.
            state_folder: Folder of the node's state; "" if `stored_records` holds the state.
            stored_records: The node's records between messages, updated if there is no folder.
            file_tracker: The files of the present data; None if no file may be replaced.

        Raises:
            DamagedState: The node's file is damaged.
        """
        self._file = Path(state_folder) / f"{run}-{DATA}.npz" if state_folder else None
        self._stored_records = stored_records
        self._file_tracker = file_tracker
        records = load_records(self._file) if self._file else stored_records
        self._data: dict[str, Any] = {**records.config_records.get(DATA, {})}
        self._stamps = {k: one.numpy() for k, one in records.array_records.get(_STAMPS, {}).items()}
        if self._data.get("run") != run:
            self._data = {"run": run, "digests": [], "last": ""}
            self._stamps = (
                {file_tracker.digest: np.full(len(file_tracker.files), UNUSED)}
                if file_tracker
                else {}
            )

    @property
    def is_empty(self) -> bool:
        """True if the node knows of no data in this run."""
        return not self._data["digests"]

    def register_version(self, digest: str, rows: int, report: Callable[[str], None]) -> int:
        """Record the current data's digest and return its version, 0 for the run's first data.

        `rows` is the current row count. If the data have changed, `report` receives a message.
        """
        data = self._data
        digests = self._data["digests"]
        if data["last"] != digest:
            if digests and digest not in digests and self._is_repair():
                digests = [digest, *digests[1:]]
                report("files that the run has not used were replaced; the run continues")
            elif digest in digests[:1]:
                report("this site's data are restored to those that the run began with")
            elif digests:
                change = describe_data_change(data["rows"], rows)
                report(f"this site's data have changed during the run: {change}")
            data.update(digests=[*dict.fromkeys([*digests, digest])], last=digest, rows=rows)
            self._save()
        elif self._file is not None:
            # The files of runs that seem inactive are removed.
            self._file.touch()
        return data["digests"].index(digest)

    def record_used_files(self, version: int) -> None:
        """Record which data files the node has read so far, and which must therefore not change.

        After a reply from changed data (`version` > 0), no replaced file counts as a repair.
        """
        for key, before in [*self._stamps.items()]:
            if version or self._file_tracker is None or self._file_tracker.digest != key:
                self._stamps = {}
                self._save()
            elif not np.array_equal(before, after := self._file_tracker.add_stamps(before)):
                self._stamps = {key: after}
                self._save()

    def _is_repair(self) -> bool:
        """Return whether the data have changed only in files that the run has not used yet."""
        used = self._file_tracker
        stamps = self._stamps
        return (
            used is not None
            and used.digest in stamps
            and used.has_matching_stamps(stamps[used.digest])
        )

    def _save(self) -> None:
        """Write the history to its file, or to the node's records if there is no state folder."""
        stamps = ArrayRecord({key: Array(one) for key, one in self._stamps.items()})
        records = RecordDict({DATA: ConfigRecord(self._data), _STAMPS: stamps})
        if self._file is None:
            self._stored_records.update(records)
        else:
            save_records(records, self._file)


class UsedFileTracker:
    """Tracks which files of a streamed dataset a site has read, to detect later changes to them.

    A file that was never read may still be replaced during a run, for example to repair it.

    Attributes:
        files: The path of each example's file, [n]; "" if it is unknown.
        digest: A hash of the dataset without the per-example file sizes and hashes, which are
            compared separately, and only for examples that were read.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        streams = dict.fromkeys(x.stream for x in tensors if isinstance(x, StreamedInputs))
        self.files = list[str]()
        self._masks = []
        for stream in streams:
            self.files += [
                file for one in stream.examples.sets for file in _list_example_files(one)
            ]
            if stream.prefetcher.was_taken is None:
                stream.prefetcher.was_taken = np.zeros(len(stream.targets), bool)
            self._masks.append(stream.prefetcher.was_taken)
        self._row_digests = np.concatenate([*map(_get_row_digests, streams)])
        values = digest_array_contents(
            *(x.rows if isinstance(x, StreamedInputs) else x for x in tensors)
        )
        samples = [(one.sample_digest, one.examples.digest_options()) for one in streams]
        self.digest = hash_nested_values(ascii((values, samples, [*map(basename, self.files)])))

    def add_stamps(self, stamps: IntArray) -> IntArray:
        """Return a copy of the file fingerprints `stamps` [n], with newly read files filled in."""
        stamps = stamps.copy()
        is_new = np.concatenate(self._masks) & (stamps == UNUSED)
        stamps[is_new] = [*map(self._read_stamp, np.flatnonzero(is_new))]
        return stamps

    def has_matching_stamps(self, stamps: IntArray) -> bool:
        """Return whether all used files still match their recorded fingerprints `stamps` [n]."""
        return all(self._read_stamp(row) == stamps[row] for row in np.flatnonzero(stamps != UNUSED))

    def _read_stamp(self, row: int | np.integer) -> int:
        """Return an example's fingerprint: its row digest XOR the size of its file, if any."""
        with suppress(OSError, ValueError):
            return self._row_digests[row] ^ getsize(self.files[row])
        return self._row_digests[row]


_TRACKERS = WeakKeyDictionary[AnySimulation, UsedFileTracker]()


def get_or_create_file_tracker(sim: AnySimulation) -> UsedFileTracker | None:
    """Return the tracker of the data files that a run has read, creating it on the first call.

    Return None if the data are held in memory instead of streamed from files.
    """
    tests = () if sim.client_test is None else (sim.client_test.x, sim.client_test.y)
    tensors = sim.clients.x, sim.clients.y, *tests
    if sim not in _TRACKERS and any(isinstance(one, StreamedInputs) for one in tensors):
        _TRACKERS[sim] = UsedFileTracker(tensors)
    return _TRACKERS.get(sim)


def _get_row_digests(stream: Stream) -> IntArray:
    """Return the digest of each example in a stream; zeros if the stream has no digests."""
    known = stream.row_digests
    return np.zeros(len(stream.targets), np.int64) if known is None else known


def _list_example_files(source: LazyDataset) -> Sequence[str]:
    """Return the file path of each example; "" where it is unknown."""
    if isinstance(source.items, ImageFiles):
        return source.items.files
    return [find_example_file(source.items, row) or "" for row in range(len(source.items))]
