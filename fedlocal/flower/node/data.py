"""Keep track of a site's local data during a run: their versions, used files and held-out rows.

The node keeps the digests of the data that it has used in a run. Only the position of the present
digest in that list, the data version, is sent to the server.

Streamed files that have entered no reply may be replaced. Their digest covers a stamp of each
example: the size of its file, and its entry in `Stream.row_digests`, if any. A repair changes only
the stamps of unused examples, and the repaired data take the place of the run's first data in the
list.

The record of the split into training and held-out rows never leaves the site. The handshake gives
only a status, by which `fedlocal.flower.server.site_data` decides whether the run continues.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from os.path import basename, getsize
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.builders.job import Job
from fedlocal.data.lazy.examples import LazyDataset, find_example_file
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.stream import Stream
from fedlocal.data.lazy.structures import hash_nested_values
from fedlocal.data.loaders.nodes.node_dataset import FunctionDataset
from fedlocal.data.loaders.nodes.on_nodes import local_dataset_cache_scope
from fedlocal.data.loaders.nodes.row_sides import (
    IMMOVABLE,
    RECORD_DTYPE,
    TEST,
    TRAIN,
    UnknownSides,
    apply_split_assignment,
    carry_over_train_test_split,
    compute_row_fingerprints,
    create_split_record,
)
from fedlocal.data.loaders.vision.image_files import ImageFiles
from fedlocal.flower.node.request import NodeRequest
from fedlocal.flower.node.store import load_records, save_records
from fedlocal.flower.protocol.handshake import (
    DATA,
    RECORDED,
    SPLIT,
    TOO_FEW,
    UNPROVEN,
    UNRECORDED,
    describe_data_change,
    is_new_site,
    read_run_token,
)
from fedlocal.methods.simulation import AnySimulation
from fedlocal.migrations import FORMAT, upgrade
from fedlocal.runs.checkpoints.fingerprint import digest_array_contents
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import FileRefused, wrap_parse_errors
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.machine.systems import find_cache_folder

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
            self._stamps = {}
            if file_tracker:
                self._stamps[file_tracker.digest] = np.full(len(file_tracker.files), UNUSED)

    @property
    def is_empty(self) -> bool:
        """True if the node knows of no data in this run."""
        return not self._data["digests"]

    def register_version(self, digest: str, rows: int, report: Callable[[str], None]) -> int:
        """Record the current data's digest and return its version, 0 for the run's first data.

        `rows` is the current row count. If the data have changed, `report` receives a message.
        """
        data = self._data
        digests = data["digests"]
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
        tracker = self._file_tracker
        if tracker is None or tracker.digest not in self._stamps:
            return False
        return tracker.has_matching_stamps(self._stamps[tracker.digest])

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


@dataclass(eq=False)
class SiteSplit:
    """A site's split into training and held-out rows, which must stay fixed throughout a run.

    Attributes:
        file: The file that stores the run's split at this site.
        record: Each row's assignment, which must be saved before the node uses the rows.
        status: `RECORDED` if the run's split is stored in `file`, `UNRECORDED` if none is stored
            yet, or else the reason why the stored split cannot be applied to the current rows.
        change_notice: A line for the site's log, if the split was adapted to changed data.
    """

    file: Path
    record: NDArray[Any]
    status: str
    change_notice: str = ""
    _is_saved: bool = False

    @property
    def has_failed(self) -> bool:
        """True if the recorded split cannot be applied to the current rows."""
        return self.status not in (RECORDED, UNRECORDED)

    def handle_handshake(
        self, request: NodeRequest, digest: str, has_history: bool, report: Callable[[str], None]
    ) -> str:
        """Return the split's status for a handshake; save the split if the site is new to the run.

        `digest` is that of the current data. A node that `has_history` would notice changed data.
        `report` writes a line to the site's log.
        """
        if self.has_failed:
            report(f"this site's changed data cannot keep the run's split: {self.status}")
        if self.status != UNRECORDED:
            return self.status
        if is_new_site(request.content, request.partition):
            self.save(request, report)
            return RECORDED
        request.kept[SPLIT] = ConfigRecord({self.file.name: digest})
        if has_history or self._confirmation_file.exists():
            return UNRECORDED
        self._create_folders()
        report(
            f"{self.file}, the record of the held-out rows, is missing or damaged. If the run"
            " stops, restore that file. Or, if the rows and their order have never changed during"
            f" the run, confirm that by creating the empty file {self._confirmation_file}"
        )
        return UNPROVEN

    def is_usable(self, request: NodeRequest, digest: str) -> bool:
        """Return whether the split is recorded, or the server has accepted it at a handshake."""
        handshake_digest = request.kept.config_records.get(SPLIT, {}).get(self.file.name)
        return self.status == RECORDED or (self.status == UNRECORDED and handshake_digest == digest)

    def save(self, request: NodeRequest, report: Callable[[str], None]) -> None:
        """Write the split to `file` unless it is already saved; `report` writes to the log."""
        if self._is_saved and self.file.exists():
            return
        self._create_folders()
        write_atomically(self.file, lambda path: np.savez(path, format=FORMAT, rows=self.record))
        self._confirmation_file.unlink(missing_ok=True)
        request.kept.pop(SPLIT, None)
        self._is_saved = True
        self.status = RECORDED
        if self.change_notice:
            report(self.change_notice)

    def _create_folders(self) -> None:
        for folder in reversed(self.file.parents[:2]):
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)

    @property
    def _confirmation_file(self) -> Path:
        """Path of the file by which the operator confirms that the data are unchanged."""
        return self.file.with_suffix(".unchanged")


def locate_split_file(request: NodeRequest) -> Path:
    """Return the path of the file that stores this site's train/test split for the request's run.

    The split is kept on disk because Flower's context does not survive when a run is resumed.
    """
    folder = Path(request.state) if request.state else find_cache_folder()
    return folder / "held-out" / f"{read_run_token(request.content)}-{request.partition}.npz"


def build_job_with_stored_split(
    build: Callable[[], Job], client: int, split_file: Path, min_held_out_rows: int
) -> tuple[Job, SiteSplit | None]:
    """Build a site's job so that its rows keep the train/test split stored for the run.

    `build` is called again if the job's split differs from that in `split_file`.
    `min_held_out_rows` is the site's `allow.least_rows`.

    Returns:
        The job, and its split (None if no rows are scored).
    """
    with local_dataset_cache_scope() as examples:
        job = build()
        clients = job.simulation.clients
        tests = job.simulation.client_test
        if tests is None or not examples:
            return job, None
        data = examples[0]
        train_rows = clients.examples(client)
        test_rows = tests.rows[client]
        if _has_separate_test_set(job):
            drawn_sides = np.repeat([TRAIN, TEST], [len(train_rows), len(test_rows)])
        else:
            data = replace(data, x_test=None, y_test=None, test_client_ids=None)
            drawn_sides = np.where(
                np.isin(np.union1d(train_rows, test_rows), test_rows), TEST, TRAIN
            )
        keys = compute_row_fingerprints(data)
        if (stored := _load_split_record(split_file)) is None:
            return job, SiteSplit(split_file, create_split_record(keys, drawn_sides), UNRECORDED)
        try:
            sides, record = carry_over_train_test_split(
                stored, keys, data.ties, isinstance(data, FunctionDataset)
            )
            if np.array_equal(sides, drawn_sides):
                return job, SiteSplit(split_file, record, RECORDED)
            counts = np.bincount(sides, minlength=3)
            if 0 < counts[TEST] < min_held_out_rows:
                raise UnknownSides(TOO_FEW)
            examples[0] = apply_split_assignment(data, sides)
        except UnknownSides as error:
            return job, SiteSplit(split_file, stored, str(error))
        del job, clients, tests, data
        job = build()
    notice = "the run keeps its split: {} rows train, {} are held out, and {} are not used"
    status = RECORDED if _has_separate_test_set(job) else IMMOVABLE
    return job, SiteSplit(split_file, record, status, notice.format(*counts))


def _has_separate_test_set(job: Job) -> bool:
    """Return whether the job has a separate test set, and so holds out no training examples."""
    clients = job.simulation.clients
    return clients.sizes.sum() == len(clients.x)


def _load_split_record(file: Path) -> NDArray[Any] | None:
    """Load the rows' train/test assignments; return None if the file is missing or damaged."""
    try:
        with (
            wrap_parse_errors(file, "a record of rows"),
            file.open("rb") as raw,
            np.load(raw) as archive,
        ):
            stored = {"format": int(archive["format"]), "rows": archive["rows"]}
    except FileRefused, OSError:
        return None
    record = upgrade("held_out", stored, file)["rows"]
    return record if record.dtype == RECORD_DTYPE and record.size else None
