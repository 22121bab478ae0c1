"""Load a node's data with its function, `data = "FILE.py:NAME"`, and summarize its inputs."""

import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sized
from dataclasses import dataclass, field, fields
from hashlib import sha256
from importlib import import_module, invalidate_caches
from math import inf
from pathlib import Path
from time import monotonic
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.examples import BatchRequest, LazyExamples
from fedlocal.data.lazy.inputs import CollatedInputs, StreamedInputs, materialize_if_streamed
from fedlocal.data.lazy.opening import can_stream
from fedlocal.data.lazy.stream import PairBatch, Stream, concat_pair_batches
from fedlocal.data.lazy.structures import hash_nested_values, iterate_leaf_values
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

# Loaded inputs with up to this many values are summarized exactly, and all others by a sample.
_MAX_EXACT_VALUES = 1 << 24
_SAMPLE_SIZE = 256
_SAMPLE_SECONDS = 5.0
# Tensors of a structured batch that are shown.
_MAX_SHOWN_TENSORS = 8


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


@dataclass
class _TensorSummary:
    """Running statistics of one input tensor over several batches.

    Attributes:
        shapes: The tensor's shape in each batch.
        low: The smallest finite value.
        high: The largest finite value.
        total: The sum of the finite values.
        count: The number of finite values.
    """

    shapes: list[list[int]] = field(default_factory=list)
    low: float = inf
    high: float = -inf
    total: float = 0.0
    count: int = 0

    def add(self, batch: Tensor) -> None:
        """Update the statistics with the tensor of one batch."""
        self.shapes.append([*batch.shape])
        values = batch.detach().cpu().double().numpy()
        is_finite = np.isfinite(values)
        self.low = values.min(initial=self.low, where=is_finite)
        self.high = values.max(initial=self.high, where=is_finite)
        self.total += values.sum(where=is_finite)
        self.count += int(is_finite.sum())

    def describe_shape(self) -> str:
        smallest = min(self.shapes)
        largest = max(self.shapes)
        return str(smallest) if smallest == largest else f"{smallest} to {largest}"

    def describe_values(self) -> str:
        if not self.count:
            return "without finite values"
        return f"from {self.low:.4g} to {self.high:.4g} with mean {self.total / self.count:.4g}"


def format_input_statistics(x: Tensor) -> str:
    """Return one line with the minimum, maximum and mean of a site's inputs, for its operator.

    Large or lazily read inputs are sampled. If an example has several tensors, as in a dict, each
    tensor is described separately.
    """
    summaries = defaultdict[int, _TensorSummary](_TensorSummary)
    count = 0
    for size, batch in _iterate_sample_batches(x):
        count += size
        tensors = (one for one in iterate_leaf_values(batch) if isinstance(one, Tensor))
        dense = (one for one in tensors if one.layout == torch.strided and not one.is_nested)
        real = [one for one in dense if not one.is_complex()]
        for place, tensor in enumerate(real[:_MAX_SHOWN_TENSORS]):
            summaries[place].add(tensor)
    sample = f" (sample of {count})" if count < len(x) else ""
    if not isinstance(x, CollatedInputs):
        return f"inputs {summaries[0].describe_values()}{sample}"
    parts = [f"{one.describe_shape()} {one.describe_values()}" for one in summaries.values()]
    return f"the smallest batches hold {', and '.join(parts) or 'no dense tensor'}{sample}"


def _iterate_sample_batches(x: Tensor) -> Iterator[tuple[int, Any]]:
    """Yield (number of examples, batch) for the inputs from which summary statistics are computed.

    A small in-memory tensor is yielded whole. Otherwise up to 256 random examples are yielded one
    at a time, for about five seconds at most.
    """
    if not isinstance(x, StreamedInputs) and x.numel() <= _MAX_EXACT_VALUES:
        yield len(x), x
        return
    deadline = monotonic() + _SAMPLE_SECONDS
    # The rows may be sorted by class, and the deadline may end the sample early.
    rows = np.random.default_rng(0).choice(len(x), min(len(x), _SAMPLE_SIZE), replace=False)
    for row in rows.tolist():
        if isinstance(x, CollatedInputs):
            yield 1, read_example_as_batch(x.stream.examples, int(x.rows[row]))
        else:
            yield 1, x[row : row + 1]
        if monotonic() > deadline:
            return
