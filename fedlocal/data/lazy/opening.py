"""Open a user's sets of examples, for every method, from Python and from the command.

| examples | inputs |
|---|---|
| pairs (x, y) of one shape | a tensor |
| the same with `stream`, or behind a `DataLoader` | `StreamedInputs` |
| all others, and lazy ones that the user's own code reads | `CollatedInputs` |
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from zlib import crc32

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset, default_collate

from fedlocal.data.arrays import DataTooLarge, check_data_fits_in_memory, is_missing_value_error
from fedlocal.data.examples import (
    UnequalShapes,
    check_compatible_examples,
    examples_to_tensors,
    extract_inputs_and_targets,
    log_hf_column_selection,
)
from fedlocal.data.hf_columns import is_hf_dataset
from fedlocal.data.lazy.examples import (
    DatasetGenerators,
    LazyExamples,
    find_rngs_in_attributes,
    is_array_dataset,
    open_lazy_dataset,
    snapshot_global_rng_states,
)
from fedlocal.data.lazy.inputs import CollatedInputs, CollatedStream, StreamedInputs
from fedlocal.data.lazy.loader_options import warn_of_unused_options
from fedlocal.data.lazy.prefetch import Prefetcher
from fedlocal.data.lazy.probe import (
    ACCUMULATING_MESSAGE,
    OVERWRITTEN_MESSAGE,
    SAMPLE_SIZE,
    UNREPEATABLE_MESSAGE,
    ExampleMetadata,
    ReproducibilityProbe,
    remember_recent_reads,
    select_spaced_rows,
)
from fedlocal.data.lazy.stream import open_pair_stream
from fedlocal.data.lazy.structures import is_flat_xy_pair
from fedlocal.data.pixels import Pixels
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import use_global_seed

log = get_logger(__name__)

# Number of loaded examples that are read again.
_NUM_REREAD_EXAMPLES = 2


class JoinedDatasets(NamedTuple):
    """The concatenated examples of several datasets.

    Attributes:
        x: The inputs, [n, ...], in memory or as a lazy tensor that reads them on demand.
        y: The targets, [n, ...]; zeros for structured examples (such as dicts) without labels.
        sizes: The number of examples in each set.
        is_random: Whether the examples have random transforms.
        lazy: The underlying datasets, if they are read on demand or streaming was requested.
    """

    x: Tensor
    y: Tensor
    sizes: Sequence[int]
    is_random: bool = False
    lazy: LazyExamples | None = None


@dataclass
class DatasetOpener:
    """Converts a user's `Dataset`s and `DataLoader`s to the input and target tensors of a run.

    Pairs (x, y) of one shape are loaded into memory, or streamed (read on demand). All other
    examples are collated: read on demand, and passed on as their `collate_fn` returns them.

    Attributes:
        stream: Whether to stream a `Dataset` of pairs instead of loading it. None becomes True
            if the training examples have random transforms.
        workers: Number of processes that read lazy examples.
        seed: Fixes the transforms of loaded examples; None leaves the global generators alone.
        pixels: Normalization of uint8 images; None for other inputs.
        has_forward: Whether a user's `forward` function gets the batches, so every `Dataset` is
            collated.
        has_hooks: Whether a user's hooks read the batches, so every lazy set is collated.
        is_single: Whether the batch size is 1, so that examples may differ in shape.
        is_eager: Whether training runs eagerly, as for a `fedlocal.Method`. Loaders are then
            collated, and lazy examples that contain NaN only warn.
        cleanup: Restores the datasets' random generators; close it after the last dataset.
        has_drawn: Set once loading has used a global or unseeded random generator.
        is_stream_implied: Set once examples are streamed only for their random transforms.
    """

    stream: bool | None = None
    workers: int = 0
    seed: int | None = None
    pixels: Pixels | None = None
    has_forward: bool = False
    has_hooks: bool = False
    is_single: bool = False
    is_eager: bool = False
    cleanup: ExitStack = field(default_factory=ExitStack)
    has_drawn: bool = False
    is_stream_implied: bool = False

    def open_datasets(
        self, datasets: Mapping[str, Any], is_evaluated: bool = False
    ) -> JoinedDatasets:
        """Open and concatenate datasets, which `datasets` holds by their names in messages.

        `is_evaluated` marks test or validation data.

        Raises:
            ValueError: A set cannot be read by index, or an example that is read is invalid.
        """
        user_datasets = datasets.values()
        wants_stream = bool(self.stream) and not all(map(is_array_dataset, user_datasets))
        is_collated = (wants_stream and self.has_hooks) or any(
            map(self._needs_collation, user_datasets)
        )
        is_lazy = any(isinstance(one, DataLoader) for one in user_datasets)
        if is_collated or is_lazy or (self.stream and any(map(can_stream, user_datasets))):
            joined = self._open_lazily(datasets, may_stack=not is_collated)
        else:
            # Under one seed, generated test examples would repeat the training examples.
            offset = crc32(next(iter(datasets)).encode()) if is_evaluated else 0
            seed = None if self.seed is None else self.seed + offset
            may_stream = self.stream is None and not is_evaluated
            joined = self._load_into_memory(
                datasets, seed, may_stream, may_collate=wants_stream and self.is_eager
            )
            if joined is None:
                self.cleanup.close()
                self.has_drawn = False
                self.stream = self.is_stream_implied = True
                return self.open_datasets(datasets)
        if wants_stream and joined.lazy is None:
            joined = joined._replace(lazy=self._concatenate_lazily(datasets))

        # Warn where the run reads the datasets differently from a plain `DataLoader` loop.
        name, first = next(iter(datasets.items()))
        if joined.lazy is not None:
            loaders = {one.name: one.options for one in joined.lazy.sets if one.options}
            warn_of_unused_options(loaders, is_evaluated)
        if joined.is_random and is_evaluated:
            warn_of_random_eval_transforms(name.partition(" of client")[0])
        if not is_evaluated and not isinstance(joined.x, CollatedInputs):
            log_hf_column_selection(first, name)
        return joined

    def _needs_collation(self, dataset: Any) -> bool:
        """Return whether a dataset's batches must reach the model as `collate_fn` returns them."""
        if is_array_dataset(dataset):
            return not is_flat_xy_pair(dataset)
        if isinstance(dataset, DataLoader):
            is_plain = dataset.collate_fn is default_collate and not is_hf_dataset(dataset.dataset)
            return self.has_forward or self.is_eager or not is_plain
        return self.has_forward or (
            isinstance(dataset, TensorDataset) and len(dataset.tensors) != 2
        )

    def _load_into_memory(
        self, datasets: Mapping[str, Any], seed: int | None, may_stream: bool, may_collate: bool
    ) -> JoinedDatasets | None:
        """Load datasets of (x, y) pairs into memory, or else open them lazily.

        With `may_stream`, the result is None if they have random transforms. With `may_collate`,
        pairs that fail validation are collated and reach the model unchanged.
        """
        try:
            raw_pairs, is_random = _load_xy_datasets_into_memory(
                datasets, seed, may_stream, self.cleanup, self.record_random_draw
            )
        except ValueError as error:
            is_ragged = isinstance(error, UnequalShapes) and not self.is_single
            if is_ragged or isinstance(error, DataTooLarge) or is_missing_value_error(error):
                raise
            return self._open_lazily(datasets, refusal=error)
        if not raw_pairs:
            return None if is_random else self._open_lazily(datasets)
        try:
            pairs = [
                self.convert_pair(one, name) for name, one in zip(datasets, raw_pairs, strict=True)
            ]
        except ValueError as error:
            if not may_collate or is_missing_value_error(error, allows_nan=True):
                raise
            return self._open_lazily(datasets, refusal=error)
        try:
            check_compatible_examples(pairs, [*datasets])
        except ValueError as error:
            if len({(x.shape[1:], y.shape[1:]) for x, y in pairs}) == 1 and not may_collate:
                raise
            return self._open_lazily(datasets, refusal=error)
        sizes = [len(x) for x, _ in pairs]
        if len(pairs) > 1:
            check_data_fits_in_memory(
                "clients", sum(sizes), sum(part[0].nbytes for part in pairs[0])
            )
        x, y = pairs[0] if len(pairs) == 1 else map(torch.cat, zip(*pairs, strict=True))
        return None if may_stream and is_random else JoinedDatasets(x, y, sizes, is_random)

    def record_random_draw(self) -> None:
        """Record that loading draws random numbers which only the seed makes repeatable."""
        self.has_drawn = True

    def convert_pair(self, given: tuple[Any, Any], name: str) -> tuple[Tensor, Tensor]:
        """Convert a dataset's loaded (inputs, targets) to validated tensors."""
        return examples_to_tensors(given, name, self.pixels)

    def _open_lazily(
        self,
        datasets: Mapping[str, Any],
        may_stack: bool = False,
        refusal: ValueError | None = None,
    ) -> JoinedDatasets:
        """Open datasets for reading on demand: as (x, y) pairs if possible, and else collated.

        Pairs are tried only with `may_stack`. `refusal` is the error from loading the datasets,
        which is raised if this fails too.
        """
        try:
            lazy = self._concatenate_lazily(datasets)
        except ValueError as error:
            raise refusal or error from None
        workers = max([self.workers, *(one.num_workers for one in lazy.loaders)])
        prefetcher = Prefetcher(lazy, workers)
        x = None
        probe = ReproducibilityProbe(select_spaced_rows(lazy.starts[-1]))
        sample = next(prefetcher.iterate([probe]))
        faults = OVERWRITTEN_MESSAGE, UNREPEATABLE_MESSAGE
        faulty = next((one for one in sample if one.fault in faults), None)
        accumulating = [one.name for one in sample if one.fault == ACCUMULATING_MESSAGE]
        if faulty is not None and faulty.fault == OVERWRITTEN_MESSAGE:
            raise ValueError(faulty.fault.format(faulty.name))
        if faulty is not None:
            log.warning("%s", faulty.fault.format(faulty.name))
        if faulty is not None and not self.is_eager:
            # Workers would not share what they have read.
            prefetcher.stop()
            prefetcher = Prefetcher(lazy := remember_recent_reads(lazy, sample), workers=0)
        has_pairs = all(one.is_pair for one in sample) or any(map(is_hf_dataset, datasets.values()))
        is_converted = lazy.loaders and any(one.is_converted for one in sample)
        is_random = any(one.is_random for one in sample)
        if may_stack and has_pairs and not is_converted and faulty is None:
            prefetcher.stop()
            try:
                pairs = open_pair_stream(lazy, workers, allows_nan=self.is_eager)
                if self.is_stream_implied:
                    pairs.keep_fixed_reads()
                x = StreamedInputs.from_stream(pairs)
            except ValueError as error:
                if is_missing_value_error(error, allows_nan=self.is_eager) and not lazy.loaders:
                    raise
                refusal = error
        if x is None:
            try:
                stream = CollatedStream(prefetcher, sample, self.is_single, self.has_forward)
            except ValueError as error:
                raise refusal or error from error.__cause__
            if not stream.is_repeatable and faulty is None:
                message = UNREPEATABLE_MESSAGE.format(f"a batch of {lazy.name}")
                if not self.is_eager:
                    raise ValueError(message)
                log.warning("%s", message)
            elif stream.is_accumulating:
                accumulating.append(f"a batch of {lazy.name}")
            x = CollatedInputs.from_stream(stream)
            stream.stacking_error = refusal
            is_random = is_random or stream.is_random
        if accumulating and faulty is None:
            log.warning("%s", ACCUMULATING_MESSAGE.format(accumulating[0]))
        sizes = [len(one.items) for one in lazy.sets]
        return JoinedDatasets(x, x.stream.targets, sizes, is_random, lazy)

    def _concatenate_lazily(self, datasets: Mapping[str, Any]) -> LazyExamples:
        """Wrap datasets for lazy reading; a user's `forward` gets Hugging Face tensors."""
        sets = []
        for name, dataset in datasets.items():
            if self.has_forward and is_hf_dataset(dataset) and dataset.format["type"] is None:
                dataset = dataset.with_format("torch", columns=dataset.format["columns"])
            sets.append(open_lazy_dataset(dataset, name))
        return LazyExamples(sets)


def warn_of_random_eval_transforms(dataset_name: str) -> None:
    """Warn that an evaluation set has random transforms, which may distort its scores."""
    log.warning(
        "%s: scores are measured on examples with one fixed draw of their random transforms; if"
        " these are an augmentation, evaluate on a set without it",
        dataset_name,
    )


def can_stream(dataset: Any) -> bool:
    """Return whether a dataset can be read on demand instead of being loaded into memory.

    This holds for Hugging Face datasets, and for any torch `Dataset` except a `TensorDataset`.
    """
    is_dataset = isinstance(dataset, Dataset) and not isinstance(dataset, TensorDataset)
    return is_dataset or is_hf_dataset(dataset)


def _load_xy_datasets_into_memory(
    datasets_by_name: Mapping[str, Any],
    seed: int | None,
    may_stream: bool,
    cleanup: ExitStack,
    on_random_draw: Callable[[], None],
) -> tuple[list[tuple[Any, Any]], bool]:
    """Load datasets of (x, y) pairs into memory, applying their transforms once.

    Args:
        datasets_by_name: The datasets, by their names in messages.
        seed: Seed of the random transforms; None leaves the global generators alone.
        may_stream: Whether the caller streams random examples, whatever their generator.
        cleanup: Receives callbacks that restore the datasets' random generators and check their
            reproducibility. The caller closes it once all of the run's data are loaded.
        on_random_draw: Called if loading uses a global or unseeded random generator, so that the
            loaded values depend on `seed`.

    Returns:
        The unvalidated (inputs, targets) of each dataset, and whether any transform is random. The
        list is empty if the first example of any dataset is not a pair, or if the first one shows
        that the caller is going to stream them.

    Raises:
        ValueError: The pairs of a set cannot be stacked.
    """
    datasets = {
        name: one
        for name, one in datasets_by_name.items()
        if can_stream(one) and not isinstance(one, IterableDataset)
        if hasattr(one, "__len__") and len(one) > 0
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
                is_first = may_stream and not pairs
                sample = _probe_examples(datasets, is_quiet=True) if is_first else ()
                # After a fault, the probe may have changed what the examples would load.
                if any(one.is_random or one.fault for one in sample):
                    return [], True
                if seed is not None:
                    # Read each remaining set's first item, to match the draws of stored runs.
                    _ = [unseen.pop(later)[0] for later in [*unseen]]
                    peeked = None
            pairs.append(extract_inputs_and_targets(peeked or dataset, name))
        if snapshot_global_rng_states() != global_states:
            on_random_draw()
        elif generators.read_states() == dataset_states and not may_stream:
            # A further read could take the numbers of a generator that later sets use too.
            cleanup.callback(_probe_examples, datasets, _NUM_REREAD_EXAMPLES)
            return pairs, False
    return pairs, any(one.is_random for one in _probe_examples(datasets, is_quiet=may_stream))


def _probe_examples(
    datasets: Mapping[str, Any], count: int = SAMPLE_SIZE, is_quiet: bool = False
) -> list[ExampleMetadata]:
    """Read `count` examples several times, and warn of the first one whose reads do not repeat.

    With `is_quiet`, the warning on one that ignores the seed is left to its stream.
    """
    lazy = LazyExamples([open_lazy_dataset(one, name) for name, one in datasets.items()])
    sample = ReproducibilityProbe(select_spaced_rows(lazy.starts[-1], count)).read_from(lazy)
    faulty = next((one for one in sample if one.fault), None)
    if faulty is not None and not (is_quiet and faulty.fault == UNREPEATABLE_MESSAGE):
        log.warning("%s", faulty.fault.format(faulty.name))
    return sample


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
