"""Stream users' map-style `Dataset`s of pairs (x, y)."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from fedlocal.data.arrays import as_inputs, as_targets
from fedlocal.data.examples import pair, read_example
from fedlocal.data.hf_columns import column_of, columns_of, is_hugging_face
from fedlocal.data.lazy.examples import LazySet, open_set
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.stream import ExampleStream, Pairs, stack_pairs
from fedlocal.utils.reading import FileRefused


def can_stream(given: Any) -> bool:
    """Return whether a set is a `Dataset` that may compute its examples when they are read."""
    is_dataset = isinstance(given, Dataset) and not isinstance(given, TensorDataset)
    return is_dataset or is_hugging_face(given)


def stream_sets(sets: Mapping[str, Any], workers: int) -> tuple[StreamedInputs, Tensor, list[int]]:
    """Return the inputs and the targets of sets, one after another, and the size of each set.

    Args:
        sets: Each set by its name in messages; see `fedlocal.data.examples.examples`.
        workers: Number of processes that read the examples.

    Raises:
        ValueError: A set cannot be read by index, or an example that is read is invalid.
    """
    opened = [_Items(name, given) for name, given in sets.items()]
    name = opened[0].name if len(opened) == 1 else f"{opened[0].name} to {opened[-1].name}"
    source = LazySet(name, ConcatDataset(opened), _collate)
    stream = ExampleStream(source, workers, _join_labels([*sets.values()], {}))
    return StreamedInputs.of(stream), stream.targets, [*map(len, opened)]


class _Item(NamedTuple):
    """What a user's set has returned for an index."""

    value: Any
    owner: str
    row: int

    @property
    def name(self) -> str:
        return f"example {self.row} of {self.owner}"


class _Items(Dataset[_Item]):
    """A user's set, whose items know their origin."""

    def __init__(self, name: str, given: Any) -> None:
        self.name, self._is_table = name, is_hugging_face(given)
        self._set = open_set(given if can_stream(given) else pair(given, name), name)

    def __len__(self) -> int:
        return len(self._set.items)

    def __getitem__(self, index: int) -> _Item:
        if not self._is_table:
            return _Item(self._set.read_item(index), self.name, index)
        x, y = pair(self._set.items.select([index]), f"example {index} of {self.name}")
        return _Item((x[0], y[0]), self.name, index)


def _collate(items: Sequence[_Item]) -> Pairs:
    """Stack items that pass the checks of loaded examples; the error names the first other one."""
    try:
        examples = [read_example(*item) for item in items]
        if len({(x.shape, x.dtype, y.shape, y.dtype) for x, y in examples}) == 1:
            with suppress(ValueError):
                inputs, targets = map(torch.stack, zip(*examples, strict=True))
                return _convert(inputs, targets, items[0].name)
        each = zip(examples, items, strict=True)
        return stack_pairs([_convert(x[None], y[None], item.name) for (x, y), item in each])
    except ValueError as error:
        raise FileRefused(str(error)) from None


def _convert(x: Tensor, y: Tensor, name: str) -> Pairs:
    return Pairs(as_inputs(x, f"{name}: x").cpu(), as_targets(y, f"{name}: y").cpu(), name)


def _join_labels(sets: Sequence[Any], known: dict[int, Tensor | None]) -> Tensor | None:
    """Return the class labels that sets list, [n]; None unless all do.

    Args:
        sets: The sets.
        known: The labels of the sets that were visited, by `id`; many clients may share one.
    """
    for given in sets:
        if id(given) not in known:
            known[id(given)] = _find_labels(given, known)
    found = [labels for given in sets if (labels := known[id(given)]) is not None]
    return torch.cat(found) if len(found) == len(sets) else None


def _find_labels(given: Any, known: dict[int, Tensor | None]) -> Tensor | None:
    if isinstance(given, ConcatDataset):
        return _join_labels(given.datasets, known)
    if isinstance(given, Subset):
        whole = _join_labels([given.dataset], known)
        return None if whole is None else whole[torch.as_tensor(given.indices, dtype=torch.int64)]
    if is_hugging_face(given):
        listed = column_of(given, columns_of(given, "dataset").target, "dataset")
    else:
        listed = getattr(given, "targets", getattr(given, "labels", None))
    try:
        labels = np.asarray(listed)
    except (RuntimeError, TypeError, ValueError):
        return None
    is_transformed = getattr(given, "target_transform", None) is not None
    if is_transformed or labels.dtype.kind not in "iu" or labels.shape != (len(given),):
        return None
    return torch.from_numpy(labels.astype(np.int64))
