"""Read batches from `Dataset`s and `DataLoader`s on demand, with seeded random generators."""

import hashlib
import pickle
import random
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from inspect import getclosurevars, isclass, isfunction, ismethod, ismodule
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset, default_collate

from fedlocal.data.hf_columns import find_target_column, is_hf_dataset, read_column_array
from fedlocal.data.lazy.loader_options import LoaderOptions, unpack_loader
from fedlocal.data.lazy.structures import hash_nested_values, is_array, map_nested_values
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import FileRefused
from fedlocal.vectors.global_rng import set_global_seeds, use_global_seed
from fedlocal.vectors.rng import Purpose, create_generator, derive_client_rng_keys

# Beginnings of the notes on errors of the user's code.
_READING_NOTE = "while reading"
_COLLATING_NOTE = "while collating"

_NUMPY_GENERATOR_TYPES = (np.random.Generator, np.random.RandomState)
_GENERATOR_TYPES = (*_NUMPY_GENERATOR_TYPES, random.Random, torch.Generator)
# Levels of attributes that are searched, and the most entries of a container that is searched.
_MAX_SEARCH_DEPTH = 8
_MAX_CONTAINER_ENTRIES = 100
# A larger seed comes from the operating system.
_LARGEST_SEED = 1 << 64


class BatchRequest(NamedTuple):
    """Specifies one batch to read from lazily loaded datasets: its examples and their seeds.

    Attributes:
        rows: Indices of the examples, [b].
        seeds: Seed of each example's random transforms, [b]. None selects the default seeds, which
            are the same in every run (the *fixed transforms*).
    """

    rows: IntArray
    seeds: IntArray | None = None

    def read_from(self, examples: LazyExamples) -> Any:
        """Read the batch, and collate it with the `collate` of the first example's dataset."""
        with examples.locate_examples(self) as places:
            source, row, _ = places[0]
            return source.read_and_collate(
                lambda: [one.read_item(*place) for one, *place in places], row
            )


def draw_transform_seeds(
    run_seed: int, client: int, round_index: int, batch_indices: IntArray, block_offset: int = 0
) -> IntArray:
    """Draw a seed for the random transforms of each example in a client's round, [steps, b].

    Only the shape of `batch_indices` [steps, b] is used. `block_offset` is an offset into the
    random stream, in blocks, for further batches of the same round.
    """
    rng = create_generator(run_seed, Purpose.TRANSFORMS, client, round_index, block_offset)
    return _to_32_bit_seeds(rng.bit_generator.random_raw(batch_indices.shape))


def _to_32_bit_seeds(random_uint64: Any) -> IntArray:
    """Keep the upper 32 bits of random uint64 values, since `np.random.seed` accepts only 32."""
    return (random_uint64 >> np.uint64(32)).astype(np.int64)


@dataclass(eq=False)
class LazyDataset:
    """A dataset whose examples are read on demand, with its collation and random generators.

    Attributes:
        name: The set's name in messages.
        items: The underlying map-style dataset.
        collate: Joins a list of examples into a batch.
        options: The options of the set's `DataLoader`; None if it has none.
        generators: The random number generators that the dataset and its transforms hold.
    """

    name: str
    items: Any
    collate: Callable[[list[Any]], Any] = default_collate
    options: LoaderOptions | None = None
    generators: DatasetGenerators = field(default_factory=lambda: DatasetGenerators([]))
    _collate_generators: DatasetGenerators | None = None

    def describe_item(self, index: int) -> str:
        """Return the name of an example in messages."""
        return find_example_file(self.items, index) or f"example {index} of {self.name}"

    def read_item(self, index: int, seed: int) -> Any:
        """Seed the global generators and those of the set, and return an example."""
        set_global_seeds(seed)
        self.generators.seed(seed)
        try:
            return self.items[index]
        except OSError as error:
            raise FileRefused(f"cannot read {self.describe_item(index)}: {error}") from error
        except Exception as error:
            if not isinstance(error, FileRefused):
                error.add_note(f"{_READING_NOTE} {self.describe_item(index)}")
            raise

    def read_and_collate(self, read: Callable[[], list[Any]], first: int) -> Any:
        """Collate the examples that `read` returns; `first` is the row to name in errors."""
        if self.options is None or self.collate is default_collate:
            return self._collate(read(), first)
        if self._collate_generators is None:
            # The collate_fn may create a generator in its first call.
            with self.find_collate_generators().preserve_states():
                self._collate(read(), first)
            self._collate_generators = self.find_collate_generators()
        items = read()
        with self._collate_generators.preserve_states():
            # The seed of the last example, with a bit that none of the set's generators gets.
            self._collate_generators.seed(torch.initial_seed() | 1 << 64)
            return self._collate(items, first)

    def find_collate_generators(self) -> DatasetGenerators:
        """Return the generators that only the `collate_fn` uses."""
        found = _search_for_rngs(self.collate, _list_referenced_objects) if self.options else ()
        global_rng = getattr(random.random, "__self__", None)
        others = [global_rng, *self.generators.generators]
        return DatasetGenerators([one for one in found if one not in others])

    def _collate(self, items: list[Any], first: int) -> Any:
        """Collate examples into a batch; errors name the example at the index `first`."""
        try:
            return self.collate(items)
        except FileRefused:
            raise
        except Exception as error:
            batch = f"the batch that begins with {self.describe_item(first)}"
            if self.collate is not default_collate:
                error.add_note(f"{_COLLATING_NOTE} {batch}")
                raise
            raise FileRefused(
                f"{batch} cannot be stacked: {error!r}; pass a DataLoader whose collate_fn joins"
                " the examples"
            ) from None


@dataclass(frozen=True, eq=False)
class LazyExamples:
    """A concatenation of lazily read datasets, whose examples are indexed consecutively."""

    sets: Sequence[LazyDataset]

    @property
    def name(self) -> str:
        """The name in messages, such as "client 0 to client 7"."""
        return " to ".join(dict.fromkeys([self.sets[0].name, self.sets[-1].name]))

    @cached_property
    def starts(self) -> IntArray:
        """The index of each dataset's first example, followed by the total, [datasets + 1]."""
        return np.cumsum([0, *(len(one.items) for one in self.sets)])

    @cached_property
    def loaders(self) -> list[DataLoader[Any]]:
        """The `DataLoader`s of the sets that have one."""
        return [one.options.loader for one in self.sets if one.options]

    def find_dataset_indices(self, rows: IntArray) -> IntArray:
        """Return the index of the dataset that contains each of these examples."""
        return np.searchsorted(self.starts, rows, side="right") - 1

    def describe_item(self, row: int) -> str:
        """Return the name of an example in messages."""
        dataset_index = int(self.find_dataset_indices(np.array(row)))
        return self.sets[dataset_index].describe_item(int(row - self.starts[dataset_index]))

    @contextmanager
    def locate_examples(
        self, request: BatchRequest
    ) -> Iterator[list[tuple[LazyDataset, int, int]]]:
        """Provide (dataset, index in the dataset, transform seed) for each requested example.

        The global and the datasets' random generators are restored when the context exits.
        """
        rows, seeds = request
        if seeds is None:
            seeds = _to_32_bit_seeds(derive_client_rng_keys(0, Purpose.EVALUATION, rows, 0))
        dataset_indices = self.find_dataset_indices(rows)
        sets = [self.sets[dataset_index] for dataset_index in dataset_indices.tolist()]
        with use_global_seed(0), ExitStack() as restored:
            for one in dict.fromkeys(sets):
                restored.enter_context(one.generators.preserve_states())
            local_rows = rows - self.starts[dataset_indices]
            yield [*zip(sets, local_rows.tolist(), seeds.tolist(), strict=True)]

    def digest_files_and_options(self) -> bytes:
        """Hash the names and sizes of the datasets' files, and the options of their loaders."""
        listing = (one.items for one in self.sets if find_example_file(one.items, 0))
        files = (find_example_file(items, row) for items in listing for row in range(len(items)))
        return hash_file_names_and_sizes(filter(None, files)) + self.digest_options()

    def digest_options(self) -> bytes:
        """Return a digest of the options of the sets' loaders; empty without a loader."""
        options = [vars(one.options) | {"loader": 0} for one in self.sets if one.options]
        return hash_nested_values(options).encode() * bool(options)


def open_lazy_dataset(dataset: Any, display_name: str) -> LazyDataset:
    """Wrap a `DataLoader`, map-style `Dataset`, list of examples or arrays for lazy reading.

    Raises:
        ValueError: The examples cannot be read by index, or there are none.
    """
    collate = default_collate
    options = None
    if isinstance(dataset, DataLoader):
        _check_map_style(dataset.dataset, display_name)
        collate = dataset.collate_fn
        items, options = unpack_loader(dataset, display_name)
    else:
        items = _NestedArrayDataset(dataset, display_name) if is_array_dataset(dataset) else dataset
        _check_map_style(items, display_name)
    if len(items) == 0:
        raise ValueError(f"{display_name} has no examples; at least 1 is needed")
    return LazyDataset(
        display_name, items, collate, options, DatasetGenerators(find_rngs_in_attributes(items))
    )


def is_data_loading_error(error: Exception) -> bool:
    """Return whether an error arose in reading or collating examples."""
    has_note = any(
        one.startswith((_READING_NOTE, _COLLATING_NOTE)) for one in getattr(error, "__notes__", ())
    )
    return has_note or isinstance(error, FileRefused)


def is_array_dataset(dataset: Any) -> bool:
    """Return whether a dataset is given as whole arrays [n, ...] rather than example by example."""
    is_pair = isinstance(dataset, list) and len(dataset) == 2 and is_array(dataset[0])
    return is_pair or isinstance(dataset, tuple)


def _check_map_style(dataset: Any, display_name: str) -> None:
    """Raise ValueError unless a dataset has a length and can be read by index."""
    is_indexed = hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")
    if not is_indexed or isinstance(dataset, IterableDataset | Mapping | str):
        raise ValueError(
            f"{display_name} is a {type(dataset).__name__}, whose examples cannot be read by index;"
            " pass a tuple of tensors, or a Dataset with __len__ and __getitem__, or a DataLoader"
            " of one"
        )


class _NestedArrayDataset:
    """A map-style dataset over tuples, lists and dicts of arrays [n, ...].

    Item i has the same nested structure, and holds row i of every array.
    """

    def __init__(self, arrays: Any, name: str) -> None:
        lengths = set[int | None]()
        map_nested_values(lambda one: lengths.add(len(one) if np.ndim(one) else None), arrays)
        if len(lengths) != 1 or (length := lengths.pop()) is None:
            raise ValueError(f"{name} must hold arrays of one length, with a row for each example")
        self._arrays = map_nested_values(torch.as_tensor, arrays)
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, row: int) -> Any:
        return map_nested_values(lambda array: array[row], self._arrays)


def concat_labels_without_loading(
    datasets: Sequence[Any], label_cache: dict[int, Tensor | None]
) -> Tensor | None:
    """Concatenate the datasets' class labels without loading examples; None if one lists none.

    `label_cache` holds the labels of each visited dataset by `id`, since clients may share one.
    """
    for dataset in datasets:
        if id(dataset) not in label_cache:
            label_cache[id(dataset)] = _find_labels_without_loading(dataset, label_cache)
    found = [labels for dataset in datasets if (labels := label_cache[id(dataset)]) is not None]
    return torch.cat(found) if len(found) == len(datasets) else None


def _find_labels_without_loading(
    dataset: Any, label_cache: dict[int, Tensor | None]
) -> Tensor | None:
    """Return a dataset's class labels [n] without loading its examples, or None if impossible.

    The labels come from the attribute `targets` or `labels`, as in torchvision, or from a Hugging
    Face target column. They must be one integer per example, with no `target_transform`.
    """
    if isinstance(dataset, ConcatDataset):
        return concat_labels_without_loading(dataset.datasets, label_cache)
    if isinstance(dataset, Subset):
        whole = concat_labels_without_loading([dataset.dataset], label_cache)
        return None if whole is None else whole[torch.as_tensor(dataset.indices, dtype=torch.int64)]
    if is_hf_dataset(dataset):
        try:
            listed = read_column_array(dataset, find_target_column(dataset) or "", "dataset")
        except ValueError:
            return None
    else:
        listed = getattr(dataset, "targets", getattr(dataset, "labels", None))
    try:
        labels = np.asarray(listed)
    except RuntimeError, TypeError, ValueError:
        return None
    is_transformed = getattr(dataset, "target_transform", None) is not None
    if is_transformed or labels.dtype.kind not in "iu" or labels.shape != (len(dataset),):
        return None
    return torch.from_numpy(labels.astype(np.int64))


def find_example_file(dataset: Any, index: int) -> str | None:
    """Return the file path of the example at `index`, or None if the dataset does not tell.

    The path comes from the attribute `samples`, which torchvision's `ImageFolder` has.
    """
    if isinstance(dataset, Subset):
        return find_example_file(dataset.dataset, dataset.indices[index])
    if isinstance(dataset, ConcatDataset):
        part = bisect_right(dataset.cumulative_sizes, index)
        return find_example_file(
            dataset.datasets[part], index - [0, *dataset.cumulative_sizes][part]
        )
    samples = getattr(dataset, "samples", None)
    if not isinstance(samples, list) or len(samples) != len(dataset):
        return None
    path = next(iter(samples[index]), None) if isinstance(samples[index], tuple) else None
    return str(path) if isinstance(path, str | PathLike) else None


def hash_file_names_and_sizes(files: Iterable[str]) -> bytes:
    """Hash the base names and sizes of files, skipping those that cannot be accessed.

    Directories and modification times are left out, so that a copy of the data has the same hash.
    """
    digest = hashlib.sha256()
    for file in map(Path, files):
        # A set may list names that are no paths.
        with suppress(OSError, ValueError):
            digest.update(f"{file.name!a} {file.stat().st_size}\n".encode())
    return digest.digest()


class DatasetGenerators:
    """Seeds and restores the random number generators that a dataset or its transforms hold.

    Generators that start in the same state always get the same seed, so paired transforms (such as
    those of an image and its mask) stay synchronized.
    """

    def __init__(self, generators: Sequence[Any]) -> None:
        self.generators = generators
        firsts = dict[bytes, int]()
        self._seed_indices = [
            firsts.setdefault(one, n) for n, one in enumerate(self.read_states(), 1)
        ]

    @property
    def is_unseeded(self) -> bool:
        """True if a NumPy generator was created without a seed; other kinds do not record it."""
        # Both kinds pickle as a call on their bit generator.
        sources = (
            one.__reduce__()[1][0]
            for one in self.generators
            if isinstance(one, _NUMPY_GENERATOR_TYPES)
        )
        seeds = (getattr(getattr(one, "seed_seq", None), "entropy", None) for one in sources)
        return any(isinstance(seed, int) and seed > _LARGEST_SEED for seed in seeds)

    def read_states(self) -> list[bytes]:
        """Return each generator's pickled state, for comparisons."""
        return [pickle.dumps(_get_generator_state(one)) for one in self.generators]

    def seed(self, seed: int) -> None:
        """Reseed each generator with a seed derived from `seed`."""
        for number, generator in zip(self._seed_indices, self.generators, strict=True):
            derived_seed = int(np.random.SeedSequence([seed, number]).generate_state(1)[0])
            if isinstance(generator, np.random.Generator):
                _set_generator_state(generator, type(generator.bit_generator)(derived_seed).state)
            elif isinstance(generator, np.random.RandomState):
                _set_generator_state(generator, np.random.RandomState(derived_seed).get_state())
            elif isinstance(generator, torch.Generator):
                generator.manual_seed(derived_seed)
            else:
                generator.seed(derived_seed)

    @contextmanager
    def preserve_states(self) -> Iterator[None]:
        """Restore the generators' states on exit, so that the next run finds them unchanged."""
        states = [*map(_get_generator_state, self.generators)]
        try:
            yield
        finally:
            for generator, state in zip(self.generators, states, strict=True):
                _set_generator_state(generator, state)


def find_rngs_in_attributes(dataset: Any) -> list[Any]:
    """Search an object's attributes recursively for random generators."""
    return _search_for_rngs(dataset, _list_child_objects)


def snapshot_global_rng_states() -> list[bytes]:
    """Return the states of the global generators of Python, NumPy and PyTorch."""
    states = random.getstate(), np.random.get_state(), _get_generator_state(torch.default_generator)
    return [*map(pickle.dumps, states)]


def _search_for_rngs(root: Any, list_children: Callable[[Any], Sequence[Any]]) -> list[Any]:
    """Search breadth-first for random generators; `list_children` returns an object's children."""
    seen = {id(root): root}
    level = [root]
    for _ in range(_MAX_SEARCH_DEPTH):
        new = {
            id(part): part for one in level for part in list_children(one) if id(part) not in seen
        }
        seen = seen | new
        level = [*new.values()]
    found = (one for one in seen.values() if isinstance(one, _GENERATOR_TYPES))
    return [one for one in found if not isinstance(one, random.SystemRandom)]


def _list_child_objects(value: Any) -> Sequence[Any]:
    """Return a small container's values, or the attributes of an object (no module or class)."""
    if isinstance(value, dict | list | tuple):
        parts = value.values() if isinstance(value, dict) else value
        return [*parts] if len(parts) <= _MAX_CONTAINER_ENTRIES else ()
    return () if ismodule(value) or isclass(value) else [*getattr(value, "__dict__", {}).values()]


def _list_referenced_objects(value: Any) -> Sequence[Any]:
    """Return an object's children, including a callable's closure, globals and arguments."""
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if ismethod(value):
        return [value.__self__]
    if isfunction(value) and not str(value.__module__).startswith(("torch", "fedlocal.")):
        # A variable of a closure may have no value yet.
        with suppress(ValueError):
            used = getclosurevars(value)
            named = sorted({**used.globals, **used.nonlocals}.items())
            return [*(part for _, part in named), value.__defaults__]
    return _list_child_objects(value)


def _get_generator_state(generator: Any) -> Any:
    """Return the state of a Python, NumPy or torch random number generator."""
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy()
    return generator.getstate() if isinstance(generator, random.Random) else generator.get_state()


def _set_generator_state(generator: Any, state: Any) -> None:
    """Restore a saved state of a Python, NumPy or torch random number generator."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, torch.Generator):
        generator.set_state(torch.from_numpy(state))
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(state)
