"""Stream users' map-style `Dataset`s of pairs (x, y)."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from fedlocal.data.arrays import as_inputs, as_targets
from fedlocal.data.examples import pair, read_example
from fedlocal.data.hf_columns import column_of, columns_of, is_hugging_face
from fedlocal.data.lazy.examples import LazySet, open_set
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.stream import ExampleStream, Pairs, check_same_form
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
    opened = [_CheckedExamples(name, given) for name, given in sets.items()]
    name = opened[0].name if len(opened) == 1 else f"{opened[0].name} to {opened[-1].name}"
    source = LazySet(name, ConcatDataset(opened), stack_pairs)
    stream = ExampleStream(source, workers, _join_labels([*sets.values()], {}))
    return StreamedInputs.of(stream), stream.targets, [*map(len, opened)]


def stack_pairs(examples: Sequence[Pairs]) -> Pairs:
    """Join batches of one example each."""
    for example in examples:
        check_same_form(examples[0], example)
    x, y, names = zip(*examples, strict=True)
    return Pairs(torch.cat(x), torch.cat(y), names[0])


class _CheckedExamples(Dataset[Pairs]):
    """A user's set, whose examples pass the checks of loaded ones whenever they are read."""

    def __init__(self, name: str, given: Any) -> None:
        self.name = name
        self._set = open_set(given if can_stream(given) else pair(given, name), name)

    def __len__(self) -> int:
        return len(self._set.items)

    def __getitem__(self, index: int) -> Pairs:
        name = f"example {index} of {self.name}"
        if is_hugging_face(self._set.items):
            x, y = pair(self._set.items.select([index]), name)
            item = x[0], y[0]
        else:
            item = self._set.read_item(index)
        try:
            x, y = read_example(item, self.name, index)
            return Pairs(as_inputs(x[None], f"{name}: x"), as_targets(y[None], f"{name}: y"), name)
        except ValueError as error:
            raise FileRefused(str(error)) from None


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
