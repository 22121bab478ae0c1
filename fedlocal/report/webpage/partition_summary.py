"""Summaries of partitions: the examples that each client holds, from partition.npz."""

from collections.abc import Sequence
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.loaders.text.stored_vocabulary import read_vocabulary
from fedlocal.data.tables.preparation import read_table_preprocessing
from fedlocal.report.overrides import build_labels_from_settings, get_resolved_settings
from fedlocal.report.runs import FinishedRun
from fedlocal.utils.reading import read_npz
from fedlocal.utils.run_layout import PARTITION, PREPARATION, VOCABULARY

# More rows than this cannot be told apart.
MAX_CLIENTS = 100
MAX_PARTITIONS = 40
# Top-level keys that a partition depends on; they make up its label.
PARTITION_KEYS = ("K", "seed", "partition", "dataset")


class PartitionSummary(NamedTuple):
    """Statistics of a data partition for charts: each client's class counts and shared examples.

    With more than `MAX_CLIENTS` clients, only an evenly spaced subset is included.

    Attributes:
        label: Settings that differ from those of the other partitions.
        clients: Ids of the S clients shown, [S].
        counts: Examples of each class at each client shown, [S, C].
        overlap: Share of one client's examples (row) that another (column) holds too, [S, S]; nan
            for a client without examples. None where no two of all clients share an example.
        client_count: Number of all clients, K.
        duplicate_count: Number of stored examples beyond the first copy of each.
    """

    label: str
    clients: NDArray[np.int64]
    counts: NDArray[np.int64]
    overlap: NDArray[np.float64] | None
    client_count: int
    duplicate_count: int

    @property
    def note(self) -> str:
        """Statement of how many clients are shown; "" if all are."""
        if len(self.clients) == self.client_count:
            return ""
        return f"{len(self.clients)} of {self.client_count} clients are shown, evenly spaced"


def read_class_names(folder: Path) -> Sequence[str]:
    """Return the names of the classes of a run's data; () if the run has stored none."""
    if (folder / PREPARATION).exists():
        return read_table_preprocessing(folder / PREPARATION).target.classes or ()
    return read_vocabulary(folder / VOCABULARY).classes if (folder / VOCABULARY).exists() else ()


def summarize_partitions(runs: list[FinishedRun]) -> dict[Path, PartitionSummary]:
    """Summarize each distinct split of the data over clients that the runs used.

    The keys are the folders of the first run with each partition. Runs without stored partition
    statistics are skipped.
    """
    run_by_digest: dict[str, FinishedRun] = {}
    for run in runs:
        if (run.folder / PARTITION).exists():
            run_by_digest.setdefault(run.summary.get("partition_sha256", str(run.folder)), run)
    first_runs = list(run_by_digest.values())
    settings = [get_resolved_settings(run, runs) for run in first_runs]
    rows = [{k: v for k, v in row.items() if _is_partition_key(k)} for row in settings]
    names = build_labels_from_settings(rows) if len(rows) > 1 else [""] * len(rows)
    parts = {
        run.folder: _summarize_partition(run, name)
        for run, name in zip(first_runs, names, strict=True)
    }
    return {folder: part for folder, part in parts.items() if part is not None}


def _is_partition_key(key: str) -> bool:
    """Return whether a config key can affect how the examples are split over the clients."""
    return key.split(".")[0].split("@")[0] in PARTITION_KEYS


def _summarize_partition(run: FinishedRun, label: str) -> PartitionSummary | None:
    """Read the clients' class counts and shared examples from a run's partition.npz.

    `label` names the partition in charts. The result is None if the file has no such statistics.

    Raises:
        ValueError: The stored arrays have inconsistent shapes or are not integers.
    """
    path = run.folder / PARTITION
    arrays = read_npz(path)
    if not {"sizes", "label_histogram"} <= arrays.keys():
        return None
    sizes = arrays["sizes"]
    counts = arrays["label_histogram"]
    # The file omits this matrix if there are many clients and they share no examples.
    overlap = arrays.get("overlap_matrix", np.zeros((0, 0), dtype=np.int64))
    shapes = sizes.shape, counts.shape[:1], counts.ndim, overlap.shape
    is_integer = all(array.dtype.kind in "iu" for array in (sizes, counts, overlap))
    if not is_integer or shapes not in _list_valid_partition_shapes(sizes.size):
        raise ValueError(f"{path}: sizes, label_histogram and overlap_matrix do not fit together")
    total = len(sizes)
    clients = subsample_indices(total, MAX_CLIENTS)
    total_overlap = overlap.sum() - np.trace(overlap)
    denominators = np.where(sizes > 0, sizes, np.nan)[clients, None]
    shared = overlap[np.ix_(clients, clients)] / denominators if total_overlap else None
    copies = int(run.summary.get("redundant_examples", 0))
    return PartitionSummary(label, clients, counts[clients], shared, total, copies)


def _list_valid_partition_shapes(client_count: int) -> tuple[Any, ...]:
    """Return the valid shapes of the statistics in a partition file with `client_count` clients.

    Each entry is (shape of the sizes, first dimension of the label histogram, its number of
    dimensions, shape of the overlap matrix). An omitted overlap matrix has the shape (0, 0).
    """
    return tuple(
        ((client_count,), (client_count,), 2, overlap)
        for overlap in ((client_count, client_count), (0, 0))
    )


def subsample_indices(count: int, limit: int) -> NDArray[np.int64]:
    """Return at most `limit` evenly spaced indices of `range(count)`, starting at 0.

    >>> subsample_indices(10, 4).tolist()
    [0, 3, 6, 9]
    """
    return np.arange(0, count, max(1, ceil(count / limit)), dtype=np.int64)
