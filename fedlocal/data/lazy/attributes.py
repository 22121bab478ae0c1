"""Read an attribute with one name per example, such as `client_ids`, through PyTorch's wrappers."""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from inspect import getattr_static
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Subset

from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)


def walk_datasets(datasets: Iterable[Any]) -> Iterator[Any]:
    """Yield each dataset and, recursively, the contents of loaders, subsets and concatenations."""
    for dataset in datasets:
        yield dataset
        yield from walk_datasets(_list_wrapped_datasets(dataset))


def any_dataset_has_attribute(datasets: Iterable[Any], attribute_name: str) -> bool:
    """Return whether any dataset, or one that it wraps, has the attribute `attribute_name`."""
    return any(
        _get_unforwarded_attribute(one, attribute_name) is not None
        for one in walk_datasets(datasets)
    )


def read_per_example_attribute(
    datasets: Mapping[str, Any], joined_inputs: Tensor, attribute_name: str
) -> NDArray[Any]:
    """Read a per-example attribute of datasets, such as `client_ids`, as integers or strings [n].

    Integers that are too large for int64 turn the whole array into strings.

    The values of the `datasets`, which are keyed by display name, are concatenated. If their
    `joined_inputs` are streamed through a `DataLoader`, only the examples that its sampler selects
    get a value.

    Raises:
        ValueError: A set does not have one integer or string for each example.
    """
    reader = _PerExampleAttributeReader(attribute_name)
    parts = [reader.read(dataset, name) for name, dataset in datasets.items()]
    opened = joined_inputs.stream.examples.sets if isinstance(joined_inputs, StreamedInputs) else ()
    for at, one in enumerate(opened):
        if one.options and one.items is not one.options.loader.dataset:
            parts[at] = parts[at][one.items.indices]
    values = np.concatenate(parts)
    are_texts = isinstance(values[0], str)
    for row, value in enumerate(values):
        is_whole = isinstance(value, int) or (isinstance(value, float) and value.is_integer())
        if not (isinstance(value, str) and value.strip() if are_texts else is_whole):
            raise ValueError(
                f"{next(iter(datasets))}: {attribute_name} must be all integers or all non-empty"
                f" strings, but example {row} has {value!r:.40}"
            )
    try:
        return values.astype(str if are_texts else np.int64)
    except OverflowError:
        # Hashes may exceed int64.
        return values.astype(str)


class _PerExampleAttributeReader:
    """Reads a dataset attribute that has one value per example, such as `client_ids`.

    It looks through `Subset`, `ConcatDataset` and `DataLoader` wrappers. The values are cached per
    dataset, because many clients' subsets may wrap the same one.
    """

    def __init__(self, key: str) -> None:
        self._key = key
        self._cache = dict[int, NDArray[np.object_]]()

    def read(self, given: Any, name: str) -> NDArray[np.object_]:
        """Return a value for each example of a set, or of a loader's whole dataset."""
        if id(given) not in self._cache:
            values = self._collect_values(given, name)
            examples: Any = given.dataset if isinstance(given, DataLoader) else given
            if len(values) != len(examples):
                raise ValueError(
                    f"{name}: a {type(examples).__name__} of {len(examples)} examples has"
                    f" {len(values)} {self._key}; give one per example"
                )
            self._cache[id(given)] = values
        return self._cache[id(given)]

    def _collect_values(self, dataset: Any, name: str) -> NDArray[np.object_]:
        """Read the attribute from a dataset, or else assemble it from the datasets it wraps."""
        if (listed := _get_unforwarded_attribute(dataset, self._key)) is not None:
            if getattr_static(dataset, self._key, None) is None:
                log_warning_once(
                    log,
                    f"{type(dataset).__name__} has {self._key} only through __getattr__; they are"
                    " wrong if it reorders its examples, so give it that attribute itself",
                )
            values = _to_python(listed)
            is_unsuited = isinstance(values, str | bytes | Mapping | Set | Iterator)
            if is_unsuited or not np.iterable(values):
                raise ValueError(
                    f"{name}: {self._key} has the type {type(values).__name__}; give a list,"
                    " an array or a tensor with one value per example"
                )
            return np.fromiter(map(_to_python, values), object)
        parts = [self.read(part, name) for part in _list_wrapped_datasets(dataset)]
        if not parts:
            raise ValueError(
                f"{name}: a {type(dataset).__name__} has no {self._key}, but other parts do; give"
                " them to all parts"
            )
        if isinstance(dataset, Subset):
            return parts[0][[*map(int, dataset.indices)]]
        return np.concatenate(parts)


def _list_wrapped_datasets(dataset: Any) -> Sequence[Any]:
    """Return the datasets directly inside a `Subset`, `DataLoader` or `ConcatDataset`."""
    if isinstance(dataset, Subset | DataLoader):
        return [dataset.dataset]
    return dataset.datasets if isinstance(dataset, ConcatDataset) else ()


def _get_unforwarded_attribute(dataset: Any, attribute_name: str) -> Any:
    """Return the attribute `attribute_name` of a dataset, or None if it has no such attribute.

    A `Subset`, `ConcatDataset` or `DataLoader` must define the attribute itself: per-example values
    that its `__getattr__` forwards from the wrapped dataset would be in the wrong order.
    """
    if _list_wrapped_datasets(dataset) and getattr_static(dataset, attribute_name, None) is None:
        return None
    # A `__getattr__` that looks names up in a dict raises KeyError.
    with suppress(AttributeError, LookupError, NotImplementedError):
        return getattr(dataset, attribute_name)


def _to_python(value: Any) -> Any:
    """Convert an array or a tensor to a Python list or scalar; return other values unchanged."""
    return value.tolist() if hasattr(value, "tolist") else value
