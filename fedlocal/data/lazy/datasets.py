"""Users' map-style `Dataset`s of pairs (x, y), which are streamed or read once."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple
from zlib import crc32

import torch
from torch import Tensor
from torch.utils.data import Dataset, IterableDataset, TensorDataset, default_collate

from fedlocal.data.arrays import as_inputs, as_targets
from fedlocal.data.examples import extract_inputs_and_targets, item_to_tensor_pair
from fedlocal.data.hf_columns import is_hf_dataset
from fedlocal.data.lazy.examples import (
    BatchRequest,
    LazyDataset,
    LazyExamples,
    concat_labels_without_loading,
    is_array_dataset,
    open_lazy_dataset,
)
from fedlocal.data.lazy.own_generators import (
    DatasetGenerators,
    find_rngs_in_attributes,
    snapshot_global_rng_states,
)
from fedlocal.data.lazy.stream import (
    ExampleStream,
    PairBatch,
    ReproducibilityProbe,
    concat_pair_batches,
    select_spaced_rows,
)
from fedlocal.data.lazy.structures import is_flat_xy_pair
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.rng import set_global_seeds, use_global_seed

log = get_logger(__name__)

# Number of loaded examples that are read again.
_NUM_REREAD_EXAMPLES = 2


def can_stream(dataset: Any) -> bool:
    """Return whether a dataset can be read on demand instead of being loaded into memory.

    This holds for Hugging Face datasets, and for any torch `Dataset` except a `TensorDataset`.
    """
    is_dataset = isinstance(dataset, Dataset) and not isinstance(dataset, TensorDataset)
    return is_dataset or is_hf_dataset(dataset)


def open_pair_stream(examples: LazyExamples, workers: int, allows_nan: bool) -> ExampleStream:
    """Return a stream that reads datasets of (x, y) pairs on demand.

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
    return kind(LazyExamples(sets), workers, labels, examples.digest_files_and_options())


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


def load_xy_datasets_into_memory(
    datasets_by_name: Mapping[str, Any],
    seed: int | None,
    cleanup: ExitStack,
    on_random_draw: Callable[[], None],
) -> tuple[list[tuple[Any, Any]], bool]:
    """Load datasets of (x, y) pairs into memory, applying their transforms once.

    Args:
        datasets_by_name: The datasets, by their names in messages.
        seed: Seed of the random transforms; None leaves the global generators alone.
        cleanup: Receives callbacks that restore the datasets' random generators and check their
            reproducibility. The caller closes it once all of the run's data are loaded.
        on_random_draw: Called if loading uses a global or unseeded random generator, so that the
            loaded values depend on `seed`.

    Returns:
        The unvalidated (inputs, targets) of each dataset, and whether any transform is random. The
        list is empty if the first example of any dataset is not a pair.

    Raises:
        ValueError: The pairs of a set cannot be stacked.
    """
    datasets = {
        name: one
        for name, one in datasets_by_name.items()
        if can_stream(one) and _is_nonempty_map_style(one)
    }
    lists = (
        one
        for one in datasets_by_name.values()
        if isinstance(one, list) and one and not is_array_dataset(one)
    )
    if not all(is_flat_xy_pair(one[0]) for one in lists):
        return [], False
    if not datasets:
        return [
            extract_inputs_and_targets(dataset, name) for name, dataset in datasets_by_name.items()
        ], False
    generators_by_id = {
        id(one): one for dataset in datasets.values() for one in find_rngs_in_attributes(dataset)
    }
    generators = DatasetGenerators([*generators_by_id.values()])
    cleanup.enter_context(generators.preserve_states())
    with nullcontext() if seed is None else use_global_seed(seed % (1 << 32)):
        if generators.is_unseeded:
            on_random_draw()
            generators.seed(torch.initial_seed() + crc32(next(iter(datasets_by_name)).encode()))
        global_states = snapshot_global_rng_states()
        dataset_states = generators.read_states()
        pairs = []
        unseen = {name: one for name, one in datasets.items() if not is_hf_dataset(one)}
        for name, dataset in datasets_by_name.items():
            peeked = _PeekedDataset(unseen.pop(name)) if name in unseen else None
            if peeked and not is_flat_xy_pair(peeked.first):
                return [], False
            if peeked and snapshot_global_rng_states() != global_states:
                on_random_draw()
                if seed is not None:
                    # Read each remaining set's first item, to match the draws of stored runs.
                    _ = [unseen.pop(later)[0] for later in [*unseen]]
                    peeked = None
            pairs.append(extract_inputs_and_targets(peeked or dataset, name))
        if snapshot_global_rng_states() != global_states:
            on_random_draw()
        elif generators.read_states() == dataset_states:
            # A further read could take the numbers of a generator that later sets use too.
            cleanup.callback(_detect_random_transforms, datasets, has_drawn=False)
            return pairs, False
    return pairs, _detect_random_transforms(datasets, has_drawn=True)


def _detect_random_transforms(datasets: Mapping[str, Any], has_drawn: bool) -> bool:
    """Reread a few examples with different seeds, and return whether any has a random transform.

    A warning is logged if an example differs between reads with the same seed.

    Args:
        datasets: The user's datasets, keyed by display name.
        has_drawn: Whether loading them consumed random numbers; more examples are then reread.
    """
    lazy = LazyExamples([open_lazy_dataset(one, name) for name, one in datasets.items()])
    count = lazy.starts[-1]
    rows = (
        select_spaced_rows(count) if has_drawn else select_spaced_rows(count, _NUM_REREAD_EXAMPLES)
    )
    sample = ReproducibilityProbe(rows).read_from(lazy)
    for example in [one for one in sample if one.fault][:1]:
        log.warning("%s", example.fault.format(example.name))
    return any(one.is_random for one in sample)


def _is_nonempty_map_style(dataset: Any) -> bool:
    """Return whether a dataset has a positive length and is not an `IterableDataset`."""
    return (
        hasattr(dataset, "__len__")
        and not isinstance(dataset, IterableDataset)
        and len(dataset) > 0
    )


class _PeekedDataset(Dataset[Any]):
    """A dataset wrapper that reads example 0 in advance and reuses it when indexed.

    The example's structure can then be inspected without running its random transforms twice.
    """

    def __init__(self, items: Any) -> None:
        self._items = items
        self.first = items[0]

    def __len__(self) -> int:
        return len(self._items)

    def __getitem__(self, index: int) -> Any:
        return self._items[index] if index else self.first
