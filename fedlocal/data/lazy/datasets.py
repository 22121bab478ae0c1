"""Stream users' map-style `Dataset`s of pairs (x, y)."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.data import Dataset, TensorDataset, default_collate

from fedlocal.data.arrays import as_inputs, as_targets
from fedlocal.data.examples import extract_inputs_and_targets, item_to_tensor_pair
from fedlocal.data.hf_columns import is_hf_dataset
from fedlocal.data.lazy.examples import BatchRequest, LazyDataset, LazyExamples
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.listings import concat_labels_without_loading
from fedlocal.data.lazy.stream import ExampleStream, PairBatch, concat_pair_batches
from fedlocal.utils.reading import FileRefused
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import set_global_seeds

log = get_logger(__name__)


def can_stream(dataset: Any) -> bool:
    """Return whether a dataset can be read on demand instead of being loaded into memory.

    This holds for Hugging Face datasets, and for any torch `Dataset` except a `TensorDataset`.
    """
    is_dataset = isinstance(dataset, Dataset) and not isinstance(dataset, TensorDataset)
    return is_dataset or is_hf_dataset(dataset)


def create_streamed_inputs(
    examples: LazyExamples, workers: int, allows_nan: bool
) -> StreamedInputs:
    """Return a lazy input tensor that reads datasets of (x, y) pairs on demand.

    The targets are held in memory, in the result's `stream.targets`.

    Args:
        examples: The concatenated datasets.
        workers: Number of processes that read ahead; 0 reads in this process.
        allows_nan: Whether NaN or inf in the inputs causes a warning instead of an error.

    Raises:
        ValueError: An example that is read is invalid.
    """
    collate = partial(_collate_pairs, allows_nan=allows_nan)
    sets = [_PairDataset(s.name, s.items, collate, s.options, s.generators) for s in examples.sets]
    labels = concat_labels_without_loading([one.items for one in sets], {})
    kind = _NanTolerantStream if allows_nan else ExampleStream
    stream = kind(LazyExamples(sets), workers, labels, examples.digest_files_and_options())
    return StreamedInputs.from_stream(stream)


class _NanTolerantStream(ExampleStream):
    """A stream of (x, y) examples that warns once about NaN or inf inputs instead of failing.

    The user's model may be written to handle such values.
    """

    _has_warned = False

    def _check_batch(self, request: BatchRequest, batch: PairBatch) -> PairBatch:
        # A sum is quicker than a test of each value, but it may overflow.
        if not (self._has_warned or batch.x.sum().isfinite() or batch.x.isfinite().all()):
            self._has_warned = True
            first = next(at for at, x in enumerate(batch.x) if not x.isfinite().all())
            name = self.examples.describe_item(request.rows[first])
            log.warning("%s has values that are NaN or inf", name)
        return super()._check_batch(request, batch)


class _DatasetItem(NamedTuple):
    """An item of a user's dataset, with the dataset's name and its index for error messages.

    Attributes:
        value: The item as the dataset returned it.
        dataset_name: Name of the dataset.
        row: Index of the item in the dataset.
        name: Name of the item in messages.
    """

    value: Any
    dataset_name: str
    row: int
    name: str


class _PairDataset(LazyDataset):
    """A lazily read dataset of (x, y) pairs that tags each item with its dataset name and index.

    Errors in stacking a batch can then name the faulty example.
    """

    def read_item(self, index: int, seed: int) -> _DatasetItem:
        name = self.describe_item(index)
        if not is_hf_dataset(self.items):
            return _DatasetItem(super().read_item(index, seed), self.name, index, name)
        set_global_seeds(seed)
        x, y = extract_inputs_and_targets(self.items.select([index]), name)
        return _DatasetItem((x[0], y[0]), self.name, index, name)


def _collate_pairs(items: Sequence[_DatasetItem], allows_nan: bool) -> PairBatch:
    """Validate (x, y) items and stack them into a batch; `allows_nan` permits NaN and inf in x.

    Raises:
        FileRefused: An item is invalid, or differs in shape or dtype. The message names that item.
    """
    try:
        examples = [item_to_tensor_pair(item.value, item.dataset_name, item.row) for item in items]
        if len({(x.shape, x.dtype, y.shape, y.dtype) for x, y in examples}) == 1:
            with suppress(ValueError):
                # In a worker, this stacks directly into shared memory.
                inputs, targets = default_collate(examples)
                return _to_validated_cpu_batch(inputs, targets, items[0].name, allows_nan)
        each = zip(examples, items, strict=True)
        return concat_pair_batches(
            [
                _to_validated_cpu_batch(x[None], y[None], item.name, allows_nan)
                for (x, y), item in each
            ]
        )
    except ValueError as error:
        raise FileRefused(str(error)) from None


def _to_validated_cpu_batch(x: Tensor, y: Tensor, display_name: str, allows_nan: bool) -> PairBatch:
    """Validate a batch's inputs and targets, and convert them to plain CPU tensors."""
    # A subclass, such as MONAI's, may lack operations of a tensor.
    x = x.as_subclass(Tensor)
    y = y.as_subclass(Tensor)
    inputs = as_inputs(x, f"{display_name}: x", allows_nan)
    return PairBatch(inputs.cpu(), as_targets(y, f"{display_name}: y").cpu(), display_name)
