"""Load a node's data with the site's own function, configured as `data = "FILE.py:NAME"`."""

import re
import sys
from collections.abc import Callable, Sized
from dataclasses import fields
from hashlib import sha256
from importlib import import_module, invalidate_caches
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.examples import BatchRequest, LazyExamples
from fedlocal.data.lazy.inputs import StreamedInputs, materialize_if_streamed
from fedlocal.data.lazy.opening import can_stream
from fedlocal.data.lazy.stream import PairBatch, Stream, concat_pair_batches
from fedlocal.data.lazy.structures import hash_nested_values
from fedlocal.data.loaders.custom import as_dataset
from fedlocal.data.loaders.nodes.node_dataset import (
    FunctionDataset,
    build_custom_data_schema,
    find_class_numberings,
    find_column_names,
)
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.data.pixels import standardize_uint8_images
from fedlocal.data.tables.fitting import Target
from fedlocal.data.tables.preparation import Preparation
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import require_regular_file
from fedlocal.vectors.global_rng import use_global_seed

TABLE_REQUIRED_MESSAGE = (
    "a budget and allow.preparation need a table, but this site's data are a function"
)
# Examples in one request for digests.
_ROWS_PER_REQUEST = 32


def parse_function_path(data_spec: str) -> tuple[Path, str]:
    """Split `FILE.py:NAME` into the path and the function name, which is "" for a plain path."""
    match = re.fullmatch(r"(.+\.py):(\w+)", data_spec)
    path, name = match.groups() if match else (data_spec, "")
    return Path(path).expanduser(), name


def load_from_function(
    data: str, num_classes: int | None = None, **options: Any
) -> FunctionDataset:
    """Call a site's data function without arguments, and convert its result to a dataset.

    Args:
        data: The function, as `FILE.py:NAME`.
        num_classes: The run's number of classes, if it is known.
        options: Loading options for the returned datasets, such as `stream` and `workers`.
    """
    file, name = parse_function_path(data)
    # With the run's seed, the coordinator could vary a split that the function draws.
    with use_global_seed(0):
        try:
            result = _import_function(file, name)()
        except SystemExit as error:
            raise ValueError(f"{data} has called sys.exit({error.code!r})") from error
        dataset = as_dataset(result, name, least_classes=2, **options)
    numberings = find_class_numberings(result, dataset, num_classes)
    columns = find_column_names(result, dataset)
    field_values = {one.name: getattr(dataset, one.name) for one in fields(Dataset)}
    for key in ("x_train", "x_test"):
        if (x := field_values[key]) is not None and (pixels := dataset.pixels) is not None:
            field_values[key] = standardize_uint8_images(
                materialize_if_streamed(x).numpy(), pixels.mean, pixels.std
            )
        elif isinstance(x, StreamedInputs):
            _store_example_digests(x.stream)
    # Keep only the classes of a table's preprocessing: the handshake would send its statistics.
    # They are the longest list that must match across sites, and None for regression.
    names = max(((*one.numbers,) for one in numberings if one.is_strict), key=len, default=())
    target = Target("class", names if names or dataset.num_classes else None)
    field_values |= {"preparation": Preparation(target, (), {}, name)}
    field_values |= {"pixels": None, "scaling": get_image_normalization(dataset)}
    return FunctionDataset(
        **field_values,
        stated_shape=dataset.input_shape,
        schema=build_custom_data_schema(dataset, numberings, columns, num_classes),
        columns=columns,
        sets=_list_source_datasets(result, dataset),
    )


def _list_source_datasets(loader_result: Any, dataset: Dataset) -> list[Any]:
    """Return the torch or Hugging Face datasets (train, then any test) behind a site's data.

    `loader_result` is what the site's data function has returned, and `dataset` is its converted
    form. A `DataLoader` is replaced by the examples that it selects. The list is empty if either
    set is of another kind, such as plain arrays or a `TensorDataset`.
    """
    lazy = dataset.origin.lazy
    elements = loader_result if isinstance(loader_result, tuple) else (loader_result,)
    roles = zip(("clients", "test"), elements, strict=False)
    sets = [lazy[role].sets[0].items if role in lazy else one for role, one in roles]
    return sets if all(can_stream(one) and isinstance(one, Sized) for one in sets) else []


def _import_function(file: Path, name: str) -> Callable[[], Any]:
    """Import a Python file afresh, and return its function `name`.

    The file's folder becomes a uniquely named package, so that an app cannot shadow its modules.
    """
    folder = str(require_regular_file(file).absolute().parent)
    package = ModuleType(f"_fedlocal_site_{sha256(ascii(folder).encode()).hexdigest()[:12]}")
    package.__path__ = [folder]
    for stale in [one for one in [*sys.modules] if one.startswith(package.__name__)]:
        del sys.modules[stale]
    sys.modules[package.__name__] = package
    invalidate_caches()
    function = getattr(import_module(f"{package.__name__}.{file.stem}"), name, None)
    if not callable(function):
        raise ValueError(f"{file} defines no function {name}")
    return function


def _store_example_digests(stream: Stream) -> None:
    """Read and hash every example of a streamed dataset, so that any later change is detected.

    The hashes are stored in `stream.row_digests` and folded into `stream.digest`, which otherwise
    covers only a sample of the inputs.
    """
    requests = [*map(_RowDigestRequest, split_into_blocks(np.arange(len(stream.targets))))]
    stream.row_digests = np.concatenate([*stream.prefetcher.iterate(requests)])
    stream.digest = hash_nested_values((stream.digest, stream.row_digests))


def split_into_blocks(rows: IntArray) -> list[IntArray]:
    """Split row indices into small blocks, so that the rows can be hashed a block at a time."""
    return np.split(rows, range(_ROWS_PER_REQUEST, len(rows), _ROWS_PER_REQUEST))


class _RowDigestRequest(BatchRequest):
    """A task for data-loading workers that returns a hash of each whole example, not a batch."""

    def read_from(self, examples: LazyExamples) -> list[int]:
        batches = [read_example_as_batch(examples, row) for row in self.rows]
        if isinstance(batches[0], PairBatch):
            # This refuses an example of another shape.
            concat_pair_batches([read_example_as_batch(examples, 0), *batches])
        return [int(hash_nested_values(batch)[:15], 16) for batch in batches]


def read_example_as_batch(examples: LazyExamples, row: int, seed: int | None = None) -> Any:
    """Read the example at `row` as a batch of one, or as a batch of two copies if that fails.

    Some collate functions mix examples and need two. `seed` seeds the random transforms; None uses
    the example's default seed, which is the same in every run.
    """

    def read_copies(copies: int) -> Any:
        seeds = None if seed is None else np.full(copies, seed)
        return BatchRequest(np.full(copies, row), seeds).read_from(examples)

    try:
        return read_copies(1)
    except Exception:
        # Some `collate_fn`s mix examples, and need two. Any other error occurs again.
        return read_copies(2)
