"""Keep a site's split into training rows and held-out rows for the whole of a run.

The record of the split never leaves the site. The handshake gives only a status, by which
`fedlocal.flower.server.site_data` decides whether the run continues.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ConfigRecord
from numpy.typing import NDArray

from fedlocal.builders.job import Job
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
from fedlocal.flower.node.request import NodeRequest
from fedlocal.flower.protocol.handshake import (
    RECORDED,
    SPLIT,
    TOO_FEW,
    UNPROVEN,
    UNRECORDED,
    is_new_site,
    read_run_token,
)
from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.reading import FileRefused, wrap_parse_errors
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.machine.systems import find_cache_folder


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

        Args:
            request: The server's handshake.
            digest: Digest of the site's current data.
            has_history: Whether the node has earlier digests, and so would notice changed data.
            report: Writes a line to the site's log.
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

    Args:
        build: Builds the job; called again if its split differs from the stored split.
        client: The site's client id.
        split_file: The file that stores the split.
        min_held_out_rows: Minimum number of held-out rows, from `allow.least_rows`.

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
