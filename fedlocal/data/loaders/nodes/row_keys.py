"""Hash a site's rows, so that they can be recognized after the data are reordered or edited."""

from collections.abc import Iterable, Iterator, Sequence
from hashlib import file_digest
from os.path import isfile
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.examples import BatchRequest, LazyExamples, open_lazy_dataset
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.listings import find_example_file
from fedlocal.data.lazy.stream import PairBatch
from fedlocal.data.lazy.structures import hash_nested_values, is_flat_xy_pair
from fedlocal.data.loaders.nodes.node_dataset import FolderDataset, FunctionDataset
from fedlocal.data.loaders.nodes.site_function import read_example_as_batch, split_into_blocks

# Digests of a row's inputs, its target, its group's name and its file's path, or 0 for none; and
# whether the row is in the site's own test set.
ROW_KEY_FIELDS = [
    ("inputs", "<i8"),
    ("target", "<i8"),
    ("group", "<i8"),
    ("file", "<i8"),
    ("in_test", "?"),
]


def compute_row_fingerprints(data: Dataset) -> NDArray[Any]:
    """Hash each of a site's examples, so that it can be recognized after the data are edited.

    Returns:
        A structured array with one entry per training example, then per test example. It has hashes
        of the "inputs", "target", "group" name and "file" path (0 if absent), and a flag "in_test".
    """
    sets = [(data.x_train, data.y_train)]
    if data.x_test is not None and data.y_test is not None:
        sets.append((data.x_test, data.y_test))
    keys = np.zeros(sum(len(x) for x, _ in sets), ROW_KEY_FIELDS)
    count = len(data.x_train)
    keys["in_test"][count:] = True
    keys["target"] = [key for _, y in sets for key in _digest_rows(y)]
    if files := list_example_files(data):
        keys["file"] = [_hash_to_int(ascii(file)) for file in files]
        keys["inputs"] = [*map(_digest_file, files)]
    else:
        parts = (
            _hash_each_input(x, _find_dataset_to_reread(data, at)) for at, (x, _) in enumerate(sets)
        )
        keys["inputs"] = [key for part in parts for key in part]
    if data.ties is not None and data.ties.names is not None:
        keys["group"][:count] = [
            _hash_to_int(ascii(name)) if name else 0 for name in data.ties.names
        ]
    return keys


def list_example_files(data: Dataset) -> Sequence[str]:
    """Return the file path of each of a site's training examples, then of each test example.

    The result is empty unless every example is stored in a file of its own, as in an image folder.
    """
    if isinstance(data, FolderDataset):
        return data.files
    if not isinstance(data, FunctionDataset):
        return ()
    files = [find_example_file(one, row) or "" for one in data.sets for row in range(len(one))]
    return files if len({*files}) == len(files) and all(map(isfile, files)) else ()


def _find_dataset_to_reread(data: Dataset, split_index: int) -> Any:
    """Return the user's original dataset if random transforms were applied in loading `data`.

    The loaded tensors then depend on the order of reading, so examples must be reread from the
    original to get stable hashes. The result is None without randomness or without an original.

    Args:
        data: A site's loaded data.
        split_index: 0 for the training set, or 1 for the test set.
    """
    if isinstance(data, FunctionDataset) and data.sets:
        if data.origin.is_random or data.origin.is_redrawn:
            return data.sets[split_index]
    return None


def _hash_each_input(x: Tensor, dataset_to_reread: Any) -> Iterable[int]:
    """Return an integer hash of each example in the inputs `x`, independent of its position.

    Examples with random transforms are therefore reread with one constant seed. `dataset_to_reread`
    is the dataset to reread if an in-memory `x` was loaded with such transforms, and None
    otherwise.
    """
    if isinstance(x, StreamedInputs):
        requests = [*map(_InputDigestRequest, split_into_blocks(x.rows))]
        return np.concatenate([*x.stream.prefetcher.iterate(requests)])
    if dataset_to_reread is None:
        return _digest_rows(x)
    rows = np.arange(len(x))
    examples = LazyExamples([open_lazy_dataset(dataset_to_reread, "the site's data")])
    with examples.locate_examples(BatchRequest(rows, np.zeros_like(rows))) as places:
        return [_hash_example_input(source.read_item(row, seed)) for source, row, seed in places]


class _InputDigestRequest(BatchRequest):
    """A task for data-loading workers that returns a hash of each example's input, not a batch.

    Random transforms get the seed 0, so an example keeps its hash if the dataset is reordered.
    """

    def read_from(self, examples: LazyExamples) -> list[int]:
        return [
            _hash_example_input(read_example_as_batch(examples, row, seed=0)) for row in self.rows
        ]


def _hash_example_input(example: Any) -> int:
    """Hash the input of an (x, y) pair, or the whole example if it has another structure."""
    return _hash_to_int(
        example[0] if isinstance(example, PairBatch) or is_flat_xy_pair(example) else example
    )


def _digest_rows(values: Tensor) -> Iterator[int]:
    """Yield a digest of the raw bytes of each row of a tensor."""
    for rows in split_into_blocks(np.arange(len(values))):
        raw = values[rows].detach().cpu().reshape(-1).view(torch.uint8).numpy()
        yield from map(_hash_to_int, raw.reshape(len(rows), -1))


def _digest_file(path: str) -> int:
    """Hash a file's content, or its path if the file cannot be read."""
    try:
        with open(path, "rb") as file:
            return _hash_to_int(file_digest(file, "sha256").digest())
    except OSError:
        # The run reports a streamed file when a batch needs it.
        return _hash_to_int(ascii(path))


def _hash_to_int(value: Any) -> int:
    """Hash a value to a 60-bit integer."""
    return int(hash_nested_values(value)[:15], 16)
