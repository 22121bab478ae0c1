"""Detect on a node that its local data have changed during a run.

The node keeps the digests of the data that it has used in a run. Only the position of the present
digest in that list, the data version, is sent to the server. Repaired data take the place of the
run's first data in the list; see `fedlocal.flower.used_files`.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from fedlocal.flower.node_file import load_records, save_records
from fedlocal.flower.used_files import UNUSED, UsedFileTracker

# Name of the record, in messages and on the node.
DATA = "data"
# Name of the node's record with the stamps of the used files, keyed by `UsedFileTracker.digest`.
_STAMPS = "file stamps"


def encode_data_size_and_version(num_examples: int, version: int) -> ConfigRecord:
    """Encode the example count and the data version that the server expects of a site.

    The site refuses a request if its local data no longer match. `version` is 0 for the data with
    which the site began the run, and higher for each different dataset since.
    """
    return ConfigRecord({"examples": num_examples, "version": version})


def describe_data_change(rows_before: int, rows_after: int) -> str:
    """Return a phrase that tells how a site's data changed, from the old and new row counts.

    Both counts include the site's test set. Equal counts mean that the content or order changed.
    """
    if rows_after == rows_before:
        return f"it still has {rows_after} rows, but their content or order differs"
    return f"it had {rows_before} rows, and now has {rows_after}"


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
