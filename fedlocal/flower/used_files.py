"""Track which streamed files a site has used in its replies; unused files may be replaced.

The digest of streamed data covers a stamp of each example: the size of its file, and its entry in
`Stream.row_digests`, if any. A repair changes only the stamps of unused examples.
"""

from collections.abc import Sequence
from contextlib import suppress
from os.path import basename, getsize
from weakref import WeakKeyDictionary

import numpy as np
from torch import Tensor

from fedlocal.data.lazy.examples import LazyDataset, find_example_file
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.stream import Stream
from fedlocal.data.lazy.structures import hash_nested_values
from fedlocal.data.loaders.vision.image_stream import ImageFiles
from fedlocal.methods.simulation import AnySimulation
from fedlocal.runs.checkpoints.fingerprint import digest_array_contents
from fedlocal.utils.arrays import IntArray

# Stands for the stamp of an example that has entered no reply.
UNUSED = -1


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
